// The ring view: the drawing, and the same facts as a table.

import { listed } from "./cluster.js";
import { badge, card, html, note, table } from "./dom.js";
import { counted, duration, percent, size, some } from "./format.js";
import { ringDrawing } from "./ring-drawing.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./cluster.js").ClusterNode} ClusterNode */

/**
 * @param {Cluster} cluster
 * @param {URLSearchParams} route
 */
export function ringView(cluster, route) {
  const selected = cluster.nodes.find((node) => node.id === route.get("node"));
  const inner = selected
    ? `The solid parts of the inner ring are the partitions that ${selected.address} stores.`
    : "The inner ring shows the partitions, hatched where a copy is unreachable.";
  const rows = listed(cluster).map((node) => [
    nodeLink("ring", node, node === selected),
    badge(...node.state),
    node.zone,
    percent(node.share),
    node.hintedBytes > 0 && size(node.hintedBytes),
  ]);
  const nodes = card(
    "Nodes",
    table("Nodes in the ring", ["Node", "State", "Zone", "Share", "Hints waiting"], rows),
    note("Select a node to see which partitions it stores."),
    aboutHints(cluster),
  );
  const drawing = card("Ring", ringDrawing(cluster, selected), note(`The outer ring shows each node's share of the data. ${inner}`));
  return [html("div", { class: "columns ring" }, drawing, html("div", {}, ringChange(cluster), nodes))];
}

/** @param {Cluster} cluster */
function aboutHints({ nodes, ring }) {
  if (nodes.some((node) => node.hintedBytes > 0)) {
    return note("Hints are writes that fallback nodes keep for a node until it is back. The arrows show who keeps them.");
  }
  const hasNoFallback = nodes.length <= ring.n && nodes.some((node) => !node.isReachable);
  const why = `Hints need a fallback node, and so more than ${counted(ring.n, "node")}.`;
  return hasNoFallback && note(`${why} Here, anti-entropy brings a node up to date when it returns.`);
}

/**
 * A link that selects a node in this view, or clears the selection if the node is selected.
 * @param {string} view
 * @param {ClusterNode} node
 * @param {boolean} isSelected
 */
export function nodeLink(view, node, isSelected) {
  const attributes = { href: isSelected ? `#${view}` : `#${view}?node=${node.id}`, "aria-current": isSelected };
  return [`${node.number}.\u00a0`, html("a", attributes, node.address)];
}

/** @param {Cluster} cluster */
function ringChange({ change }) {
  if (change.state === "stable") return html("div");
  const waitsFor = change["waits-for"].length > 0 ? ` Waiting for ${some(change["waits-for"])}.` : "";
  const reason = change.reason && `${change.reason[0].toUpperCase()}${change.reason.slice(1)}.`;
  const rows = change.members.map((member) => [member.address, progressOf(member)]);
  const progress = rows.length > 0 && table("Progress of the ring change", ["Node", "Progress"], rows);
  return card(`The ring is changing: ${change.state}`, html("p", {}, reason + waitsFor), progress);
}

/** @param {import("./cluster.js").Progress} progress */
function progressOf(progress) {
  const { partitions, "partitions-done": done, "bytes-per-s": rate, trouble } = progress;
  const problem = trouble && html("p", { class: "error" }, trouble);
  if (done >= partitions) return [`${counted(progress["partitions-to-hand-over"], "partition")} to hand over`, problem];
  const pace = rate > 0 ? `, ${size(rate)}/s, ${duration(progress["seconds-left"])} left` : "";
  return [
    html("progress", { value: done, max: partitions, "aria-label": `Partitions copied by ${progress.address}` }),
    `${done} of ${counted(partitions, "partition")} copied (${size(progress["bytes-done"])})${pace}`,
    problem,
  ];
}
