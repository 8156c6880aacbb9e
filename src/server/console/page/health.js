// The health line, which says whether all is well, and otherwise names the cause and the remedy.

import { LoginError } from "./client.js";
import { SYMBOLS, html, messageOf } from "./dom.js";
import { counted, duration, percent, some, timeOfDay } from "./format.js";
import { ReplyError } from "./resp.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {{tone: import("./dom.js").Tone, summary: string, detail: string}} Line */

/**
 * @param {Cluster | null} cluster The last state that could be read.
 * @param {unknown} error Why the latest attempt failed, if it did.
 */
export function health(cluster, error) {
  const lines = error || !cluster ? [unknown(cluster, error)] : [...outage(cluster), ...problems(cluster)];
  const tone = lines.some((line) => line.tone === "critical") ? "critical" : lines[0].tone;
  const paragraphs = lines.map((line) =>
    html("p", { class: line.tone }, html("strong", {}, `${SYMBOLS[line.tone]} ${line.summary}`), ` ${line.detail}`),
  );
  return html("div", { class: `health ${tone}` }, paragraphs);
}

/**
 * @param {Cluster | null} cluster
 * @param {unknown} error
 * @returns {Line}
 */
function unknown(cluster, error) {
  if (error instanceof LoginError) return { tone: "warning", summary: "Log in to see the cluster.", detail: "" };
  if (error instanceof ReplyError) {
    const remedy = error.message.startsWith("NOPERM") ? " Log in as another user, or grant this one the command." : "";
    return { tone: "warning", summary: "The cluster's health is unknown.", detail: `${error.message}.${remedy}` };
  }
  const age = cluster ? ` The figures below are from ${timeOfDay(cluster.readAt)}.` : "";
  return { tone: "critical", summary: messageOf(error), detail: `Check it, or open another node's console.${age}` };
}

/**
 * Says what the nodes that are down mean for the keys. Transactions and strict quorums need a majority of the replicas.
 * @param {Cluster} cluster
 * @returns {Line[]}
 */
function outage({ nodes, ring, readAt }) {
  const down = nodes.filter((node) => !node.isReachable);
  if (down.length === 0) return [];
  const addresses = new Set(down.map((node) => node.address));
  const lacking = ring.homes.filter(([, , homes]) => 2 * homes.filter((home) => addresses.has(home)).length >= homes.length);
  const since = Math.min(...down.map((node) => node.downSince));
  const age = since < Infinity ? `, the first of them for ${duration(Math.max(0, readAt - since))}` : "";
  const detail = `Nodes that are down: ${down.length} of ${nodes.length}${age}.`;
  if (lacking.length === 0) return [{ tone: "warning", summary: "All keys are still served.", detail }];
  const summary = `${percent(lacking.length / ring.homes.length)} of the keys have lost the majority of their replicas.`;
  return [{ tone: "critical", summary, detail: `Commands on them may fail or miss recent writes. ${detail}` }];
}

/**
 * One line for each kind of problem, however many nodes report it.
 * @param {Cluster} cluster
 * @returns {Line[]}
 */
function problems({ nodes, change }) {
  const alerts = nodes.flatMap((node) => node.status?.alerts ?? []);
  for (const { address, trouble } of change.members.filter((progress) => progress.trouble)) {
    const [problem, remedy] = [`The ring change is blocked at ${address}.`, `It reports: ${trouble}.`];
    alerts.push({ name: `blocked: ${trouble}`, rank: 100, severity: "warning", problem, remedy });
  }
  for (const { address, error } of nodes.filter((node) => node.isReachable && node.error)) {
    const problem = `The health of ${address} is unknown: ${error}.`;
    alerts.push({ name: "silent", rank: 101, severity: "warning", problem, remedy: "Check that node's INFO and log." });
  }
  if (alerts.length === 0) {
    const up = nodes.length === 1 ? "The only node is up" : `All ${counted(nodes.length, "node")} are up`;
    const detail = change.state === "stable" ? `${up}.` : `${up}, and the ring is changing.`;
    return [{ tone: "good", summary: "All is well.", detail }];
  }
  alerts.sort((a, b) => a.rank - b.rank);
  return [...Map.groupBy(alerts, (alert) => alert.name).values()].map((group) => ({
    tone: group[0].severity,
    summary: some([...new Set(group.map((alert) => alert.problem))], " "),
    detail: group[0].remedy,
  }));
}
