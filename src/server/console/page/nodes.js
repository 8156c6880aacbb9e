// The nodes view: throughput and latency, each node's resources, and the regions.

import { HISTORY_S, chart, linear, logarithmic } from "./chart.js";
import { run } from "./client.js";
import { listed } from "./cluster.js";
import { badge, card, failure, html, note, table } from "./dom.js";
import { count, duration, latency, size } from "./format.js";
import { nodeLink } from "./ring.js";

/** @typedef {import("./cluster.js").ClusterNode} ClusterNode */
/**
 * @typedef {{"unix-time": number, seconds: number, nodes: number, commands: number, "p50-us": number | null,
 *   "p99-us": number | null, "p99.9-us": number | null}} Interval
 */

/** The intervals that were read so far, for one node or for the cluster. */
let history = { nodeId: "", readAt: 0, intervals: /** @type {Map<number, Interval>} */ (new Map()) };

/**
 * @param {import("./cluster.js").Cluster} cluster
 * @param {URLSearchParams} route
 */
export async function nodesView(cluster, route) {
  const selected = cluster.nodes.find((node) => node.id === route.get("node"));
  const traffic = await readTraffic(selected?.id ?? "").then((intervals) => charts(intervals, selected), failure);
  const headings = ["Node", "State", "Release", "Uptime", "Clients", "Disk", "Memory", "Clock"];
  const rows = listed(cluster).map((node) => [nodeLink("nodes", node, node === selected), stateOf(node), ...resources(node)]);
  const help = note("Select a node to see only its traffic. A clock is compared with the median of all clocks.");
  return [traffic, card("Nodes", table("Resources of the nodes", headings, rows), help), ...regions(cluster)];
}

/**
 * A card with one row for each direction between two regions, or no card if there are none.
 * @param {import("./cluster.js").Cluster} cluster
 */
function regions(cluster) {
  /** @type {Map<string, import("./cluster.js").Region[]>} */
  const links = new Map();
  for (const report of cluster.nodes.map((node) => node.status?.regions ?? [])) {
    const own = report.find((region) => region.local === "yes");
    for (const region of report.filter((region) => own && region !== own)) {
      const name = `${own?.name} to ${region.name}`;
      links.set(name, [...(links.get(name) ?? []), region]);
    }
  }
  const rows = [...links].sort(([a], [b]) => a.localeCompare(b)).map(([name, reports]) => {
    const roundTrips = reports.flatMap((region) => region["round-trip-us"] ?? []);
    const behind = Math.max(...reports.map((region) => region["behind-ms"]));
    return [
      name,
      `${Math.min(...reports.map((region) => region.reachable))} of ${reports[0].nodes}`,
      roundTrips.length > 0 ? latency(Math.max(...roundTrips)) : "unknown",
      behind > 0 ? duration(Math.ceil(behind / 1000)) : "up to date",
    ];
  });
  const headings = ["Link", "Reachable nodes", "Round trip", "Behind"];
  const help = note("Each figure is the worst that a node of the sending region reports.");
  return rows.length > 0 ? [card("Regions", table("Links between the regions", headings, rows), help)] : [];
}

/**
 * Reads the intervals that are new, and returns all of them.
 * @param {string} nodeId
 */
async function readTraffic(nodeId) {
  if (history.nodeId !== nodeId) history = { nodeId, readAt: 0, intervals: new Map() };
  const [own, now] = [history, Date.now() / 1000];
  const seconds = Math.min(HISTORY_S, Math.ceil(Math.abs(now - own.readAt)) + 10);
  /** @type {Interval[][]} */
  const [fresh] = await run([["DYN.TRAFFIC", seconds, ...(nodeId ? [nodeId] : [])]]);
  own.readAt = now;
  for (const interval of fresh) {
    // A node that has just gone down no longer contributes to an interval that was complete before.
    const known = own.intervals.get(interval["unix-time"]);
    if (!known || known.nodes <= interval.nodes) own.intervals.set(interval["unix-time"], interval);
  }
  const newest = Math.max(...own.intervals.keys());
  for (const time of own.intervals.keys()) if (time <= newest - HISTORY_S) own.intervals.delete(time);
  const intervals = [...own.intervals.values()].sort((a, b) => a["unix-time"] - b["unix-time"]);
  // The nodes close an interval up to half a second apart, and an incomplete one would look like a drop.
  const [before, last] = intervals.slice(-2);
  return last && last.nodes < before.nodes ? intervals.slice(0, -1) : intervals;
}

/**
 * @param {Interval[]} intervals
 * @param {ClusterNode | undefined} selected
 */
function charts(intervals, selected) {
  /** @type {(name: string, value: (interval: Interval) => number | null) => import("./chart.js").Series} */
  const series = (name, value) => ({ name, points: intervals.map((interval) => [interval["unix-time"], value(interval)]) });
  const scope = selected?.address ?? "the cluster";
  const throughput = [series("commands per second", (interval) => interval.commands / interval.seconds)];
  const percentiles = /** @type {const} */ (["p50", "p99", "p99.9"]).map((name) =>
    series(name, (interval) => interval[`${name}-us`]),
  );
  return html(
    "div",
    { class: "columns" },
    card(`Throughput of ${scope}`, chart("Commands per second in the last 15 minutes", throughput, linear, count)),
    card(`Latency of ${scope}`, chart("Latency in the last 15 minutes", percentiles, logarithmic, latency)),
  );
}

/** @param {ClusterNode} node */
function stateOf({ state, isReachable, error }) {
  return [badge(...state), isReachable && error && html("small", {}, error)];
}

/** @param {ClusterNode} node */
function resources({ status }) {
  if (!status) return [];
  const { "clock-ahead-ms": ahead, "disk-free-bytes": free } = status;
  return [
    [status.version, html("small", {}, status.commit)],
    duration(status["uptime-s"]),
    count(status.clients),
    [`${size(status["disk-used-bytes"])} used`, free !== null && html("small", {}, `${size(free)} free`)],
    [size(status["memory-bytes"]), html("small", {}, `of ${size(status["memory-limit-bytes"])}`)],
    ahead === 0 ? "in step" : `${latency(1000 * Math.abs(ahead))} ${ahead > 0 ? "ahead" : "behind"}`,
  ];
}
