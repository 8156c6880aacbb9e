// Reads the state of the cluster, and derives each node's state from it.

import { run } from "./client.js";
import { asText } from "./resp.js";

/**
 * @typedef {{name: string, rank: number, severity: "warning" | "critical", problem: string, remedy: string}} Alert
 *
 * @typedef {{task: string, state: string, "bytes-per-s": number, backlog: number | null, unit: string,
 *   "seconds-left": number | null, "pause-ends-in-s": number, remark: string}} Task
 *
 * @typedef {{name: string, local: "yes" | "no", nodes: number, reachable: number, "round-trip-us": number | null,
 *   "behind-ms": number}} Region
 *
 * @typedef {{version: string, commit: string, "clock-ahead-ms": number, "uptime-s": number, clients: number,
 *   "disk-used-bytes": number, "disk-free-bytes": number | null, "memory-bytes": number, "memory-limit-bytes": number,
 *   "disk-writable": number, rebuilding: number, "last-backup-age-s": number | null,
 *   "hinted-bytes": Record<string, number>, tasks: Task[], regions?: Region[], alerts: Alert[],
 *   "cluster-name"?: string, "down-since"?: Record<string, number>, "unserved-partitions"?: number[],
 *   "outage-events"?: number}} Status
 *
 * @typedef {{id: string, address: string, partitions: number, "partitions-done": number, "bytes-done": number,
 *   "bytes-per-s": number, "seconds-left": number, "partitions-to-hand-over": number, trouble: string}} Progress
 *
 * @typedef {{version: number, state: string, "waits-for": string[], reason: string, members: Progress[]}} Change
 *
 * @typedef {{id: string, address: string, zone: string, reachable: string, "home-of-partitions": number}} Member
 *
 * @typedef {{n: number, partitions: number, homes: [number, number, string[]][]}} Ring
 */

/**
 * @typedef {object} ClusterNode
 * @property {string} id
 * @property {number} number Its position in the drawing, from 1.
 * @property {string} address
 * @property {string} zone
 * @property {boolean} isReachable
 * @property {number} share The fraction of all copies that it stores.
 * @property {number} hintedBytes What other nodes hold for it.
 * @property {number} downSince When the first other node lost its link to it, in Unix seconds, or else infinity.
 * @property {[import("./dom.js").Tone, string]} state
 * @property {Status} [status]
 * @property {string} [error] Why there is no status.
 * @property {Progress} [progress]
 *
 * @typedef {object} Cluster
 * @property {ClusterNode[]} nodes
 * @property {Change} change
 * @property {Ring} ring
 * @property {string} ringKey It changes whenever the ring does.
 * @property {number} readAt In Unix seconds.
 * @property {number} outageEvents How often requests have lacked their replicas, on all nodes together.
 * @property {number} calmSince When this page last saw a node down or that count change, in Unix seconds.
 */

const collator = new Intl.Collator("en", { numeric: true });

/**
 * @param {Cluster | null} previous
 * @returns {Promise<Cluster>}
 */
export async function readCluster(previous) {
  /** @type {[Member[], Change, {id: string, status?: Status, error?: string}[]]} */
  const [members, change, reports] = asText(await run([["DYN.MEMBERS"], ["DYN.RING", "CHANGE"], ["DYN.STATUS"]]));
  // The whole ring can take a megabyte, so it is read only after a change.
  const ringKey = JSON.stringify([change.version, members.map((node) => [node.address, node["home-of-partitions"]])]);
  const ring = previous?.ringKey === ringKey ? previous.ring : asText(await run([["DYN.RING"]]))[0];
  const copies = members.reduce((sum, member) => sum + member["home-of-partitions"], 0);
  members.sort((a, b) => collator.compare(a.zone, b.zone) || collator.compare(a.address, b.address));
  const nodes = members.map(({ id, address, zone, ...member }, index) => {
    const { status, error } = reports.find((report) => report.id === id) ?? { error: "it has just left" };
    const node = {
      id,
      number: index + 1,
      address,
      zone,
      isReachable: member.reachable === "yes",
      share: member["home-of-partitions"] / Math.max(1, copies),
      hintedBytes: reports.reduce((sum, report) => sum + (report.status?.["hinted-bytes"][id] ?? 0), 0),
      downSince: Math.min(...reports.map((report) => report.status?.["down-since"]?.[id] ?? Infinity)),
      status,
      error,
      progress: change.members.find((progress) => progress.id === id),
    };
    return { ...node, state: stateOf(node) };
  });
  const readAt = Date.now() / 1000;
  const outageEvents = nodes.reduce((sum, node) => sum + (node.status?.["outage-events"] ?? 0), 0);
  const isCalm = previous?.outageEvents === outageEvents && nodes.every((node) => node.isReachable && node.status);
  return { nodes, change, ring, ringKey, readAt, outageEvents, calmSince: isCalm ? previous.calmSince : readAt };
}

/**
 * @param {Omit<ClusterNode, "state">} node
 * @returns {ClusterNode["state"]}
 */
function stateOf({ isReachable, status, progress, share }) {
  if (!isReachable) return ["critical", "unreachable"];
  if (status?.["disk-writable"] === 0) return ["critical", "refusing writes"];
  if (progress?.trouble) return ["warning", "blocked"];
  if (progress && progress["partitions-done"] < progress.partitions) return ["busy", share > 0 ? "copying" : "joining"];
  if (progress) return ["busy", "handing over"];
  if (!status) return ["warning", "no status"];
  if (status.rebuilding) return ["busy", "rebuilding"];
  return share > 0 ? ["good", "up"] : ["busy", "has no share"];
}

/**
 * The nodes in the order of a table. In a large cluster, those that need attention come first.
 * @param {Cluster} cluster
 */
export function listed({ nodes }) {
  /** @param {ClusterNode} node */
  const rank = (node) => ["critical", "warning", "busy", "good"].indexOf(node.state[0]);
  return nodes.length > 10 ? nodes.toSorted((a, b) => rank(a) - rank(b)) : nodes;
}
