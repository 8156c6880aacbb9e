// The view of background work, the last backup and the slow log.

import { abridged } from "./bytes.js";
import { run } from "./client.js";
import { badge, card, failure, html, note, table } from "./dom.js";
import { count, duration, latency, size, some, timeOfDay } from "./format.js";
import { asText } from "./resp.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./cluster.js").Task} Task */
/**
 * @typedef {{"unix-time": number, "took-us": number, command: Uint8Array[], client: Uint8Array, "turn-us": number,
 *   "lock-us"?: number, "storage-us": number, "fsync-us": number, "peers-us": number,
 *   "slowest-replica": Uint8Array | null}} SlowEntry
 */

const SLOW_ENTRIES_MAX = 50;

/** @type {Record<string, string>} */
const PURPOSES = {
  handoff: "delivers hints",
  exchange: "repairs replicas (anti-entropy)",
  transfer: "moves data for a ring change",
  rebuild: "restores lost copies",
  reap: "collects tombstones",
  flush: "purges flushed databases",
  count: "counts keys after a crash",
  compaction: "merges tables on disk",
  export: "serves a backup or an export",
  scrub: "verifies checksums",
};

/** @param {Cluster} cluster */
export async function workView(cluster) {
  const slow = await slowLog(cluster).catch(failure);
  return [card("Background work", tasks(cluster)), card("Last backup", backup(cluster)), card("Slow log", slow)];
}

/** @param {Cluster} cluster */
function tasks({ nodes }) {
  const all = nodes.flatMap((node) => (node.status?.tasks ?? []).map((task) => ({ node, task })));
  if (all.length === 0) return note("All background tasks are idle.");
  const rank = (/** @type {Task} */ task) => (task.state === "paused" ? 0 : task.backlog ? 1 : 2);
  all.sort((a, b) => rank(a.task) - rank(b.task) || a.task.task.localeCompare(b.task.task));
  const rows = all.map(({ node, task }) => [
    [task.task, html("small", {}, PURPOSES[task.task])],
    node.address,
    stateOf(task),
    `${size(task["bytes-per-s"])}/s`,
    backlog(task),
    task.backlog !== 0 && (task["seconds-left"] === null ? "unknown" : duration(task["seconds-left"])),
  ]);
  return table("Background tasks", ["Task", "Node", "State", "Rate", "Backlog", "Time left"], rows);
}

/** @param {Task} task */
function stateOf({ state, remark, "pause-ends-in-s": left }) {
  if (state === "running") return badge("busy", state);
  if (state !== "paused" && !remark) return state;
  return [badge("warning", state === "paused" ? `paused for ${duration(left)}` : state), html("small", {}, remark)];
}

/** @param {Task} task */
function backlog({ backlog: amount, unit }) {
  if (!amount) return amount === 0 ? "none" : "unknown";
  if (unit === "bytes") return size(amount);
  return unit === "percent" ? `${amount}%` : `${count(amount)} ${unit === "members" ? "nodes" : unit}`;
}

/** @param {Cluster} cluster */
function backup({ nodes }) {
  const ages = nodes.flatMap((node) => node.status?.["last-backup-age-s"] ?? []);
  if (ages.length > 0) return html("p", {}, `The last complete backup began ${duration(Math.min(...ages))} ago.`);
  return html("p", {}, "This cluster has never been backed up. To start, run ", html("code", {}, "dynamis-server backup create"), ".");
}

/** @param {Cluster} cluster */
async function slowLog({ nodes }) {
  /** @type {{address: Uint8Array, entries?: SlowEntry[]}[][]} */
  const [logs] = await run([["DYN.SLOWLOG", Math.max(5, Math.ceil(SLOW_ENTRIES_MAX / nodes.length)), "CLUSTER"]]);
  const all = logs.flatMap((log) => (log.entries ?? []).map((entry) => ({ address: asText(log.address), entry })));
  const silent = logs.filter((log) => !log.entries).map((log) => asText(log.address));
  const missing = silent.length > 0 && html("p", {}, badge("warning", "incomplete"), ` The entries of ${some(silent)} are missing.`);
  const scope = missing ? " on the other nodes" : "";
  if (all.length === 0) return html("div", {}, missing, note(`No command has taken longer than slowlog-log-slower-than${scope}.`));
  all.sort((a, b) => b.entry["unix-time"] - a.entry["unix-time"]);
  const rows = all.slice(0, SLOW_ENTRIES_MAX).map(({ address, entry }) => [
    when(entry["unix-time"]),
    address,
    latency(entry["took-us"]),
    longestPhase(entry),
    asText(entry.client),
    html("code", {}, entry.command.slice(0, 6).map((argument) => abridged(argument)).join(" "), entry.command.length > 6 && " …"),
  ]);
  return html("div", {}, missing, table("Slow commands", ["Time", "Node", "Took", "Mostly waited for", "Client", "Command"], rows));
}

/** @param {number} unixSeconds */
function when(unixSeconds) {
  const age = Date.now() / 1000 - unixSeconds;
  return age < 12 * 3600 ? timeOfDay(unixSeconds) : `${duration(age)} ago`;
}

/** @param {SlowEntry} entry */
function longestPhase(entry) {
  /** @type {[string, number][]} */
  const phases = [
    ["its turn", entry["turn-us"]],
    ["locks", entry["lock-us"] ?? 0],
    ["storage", entry["storage-us"]],
    ["fsync", entry["fsync-us"]],
    [asText(entry["slowest-replica"]) ?? "other nodes", entry["peers-us"]],
  ];
  return phases.sort((a, b) => b[1] - a[1])[0][0];
}
