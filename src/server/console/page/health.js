// The health line, which says whether all is well, and otherwise names the cause and the remedy.

import { LoginError } from "./client.js";
import { SYMBOLS, html, messageOf } from "./dom.js";
import { counted, duration, percent, some, timeOfDay } from "./format.js";
import { ReplyError } from "./resp.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {{tone: import("./dom.js").Tone, summary: string, detail: string}} Line */

/** These alerts count the requests of the last five minutes, so they outlast the outage that caused them. */
const OUTAGE_ALERTS = ["DynamisQuorumsMissed", "DynamisTransactionsUnisolated", "DynamisKeysAwaitNode"];

/** An outage is over when all nodes have been up for this many seconds, and no request has lacked its replicas. */
const CALM_SECONDS_MIN = 5;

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
 * Says what the nodes that are down mean for the keys of each database, by that database's own policy.
 * @param {Cluster} cluster
 * @returns {Line[]}
 */
function outage({ nodes, ring, readAt }) {
  const down = nodes.filter((node) => !node.isReachable);
  if (down.length === 0) return [];
  
  const since = Math.min(...down.map((node) => node.downSince));
  const age = since < Infinity ? `, the first of them for ${duration(Math.max(0, readAt - since))}` : "";
  const detail = `Nodes that are down: ${down.length} of ${nodes.length}${age}.`;
  const reports = nodes.flatMap((node) => (node.status?.["unserved-partitions"] ? [node.status["unserved-partitions"]] : []));
  // Any node's clients may be the ones that get errors, so the worst report counts.
  const unserved = (reports[0] ?? []).map((_, database) => Math.max(...reports.map((report) => report[database])));
  const affected = [...unserved.keys()].filter((database) => unserved[database] > 0);
  if (affected.length === 0) return [{ tone: "warning", summary: "All keys are still served.", detail }];
  return [...Map.groupBy(affected, (database) => unserved[database])].map(([partitions, databases]) => {
    const which = `${databases.length === 1 ? "database" : "databases"} ${databases.join(", ")}`;
    const lack = databases.length === unserved.length ? "have lost the majority of their replicas" : `of ${which} lack the replicas that their policy needs`;
    const summary = `${percent(partitions / ring.partitions)} of the keys ${lack}.`;
    return { tone: "critical", summary, detail: `Commands on them fail. ${detail}` };
  });
}

/**
 * One line for each kind of problem, however many nodes report it.
 * @param {Cluster} cluster
 * @returns {Line[]}
 */
function problems({ nodes, change, readAt, calmSince }) {
  const firing = nodes.flatMap((node) => node.status?.alerts ?? []);
  const isOver = readAt - calmSince >= CALM_SECONDS_MIN;
  const alerts = firing.filter((alert) => !isOver || !OUTAGE_ALERTS.includes(alert.name));
  /** @type {Line[]} */
  const recovery = [];
  if (alerts.length < firing.length) {
    const detail = `No request has lacked its replicas for ${duration(readAt - calmSince)}. The alerts clear within five minutes.`;
    recovery.push({ tone: "good", summary: "The outage is over.", detail });
  }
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
    return [{ tone: "good", summary: "All is well.", detail }, ...recovery];
  }
  alerts.sort((a, b) => a.rank - b.rank);
  const lines = [...Map.groupBy(alerts, (alert) => alert.name).values()].map((group) => ({
    tone: group[0].severity,
    summary: some([...new Set(group.map((alert) => alert.problem))], " "),
    detail: group[0].remedy,
  }));
  return [...lines, ...recovery];
}
