// Draws the ring. Angles are fractions of a turn, clockwise from the top.

import { SYMBOLS, svg } from "./dom.js";
import { counted, size } from "./format.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./cluster.js").ClusterNode} ClusterNode */
/** @typedef {{node: ClusterNode, from: number, to: number}} Arc */

const ZONE_RADIUS = 200;
const NODE_RADII = [146, 190];
const PARTITION_RADII = [124, 136];

/** More arrows than this would only hide each other. */
const ARROWS_MAX = 24;

/**
 * @param {Cluster} cluster
 * @param {ClusterNode | undefined} selected
 */
export function ringDrawing(cluster, selected) {
  const { nodes, ring } = cluster;
  const arcs = arcsOf(nodes);
  const hintedBytes = nodes.reduce((sum, node) => sum + node.hintedBytes, 0);
  const up = nodes.filter((node) => node.isReachable).length;
  const lines = [
    `${up} of ${counted(nodes.length, "node")} up`,
    counted(ring.partitions, "partition"),
    `${counted(ring.n, "copy", "copies")} of each`,
    ...(hintedBytes > 0 ? [`${size(hintedBytes)} of hints`] : []),
  ];
  const text = lines.map((line, index) =>
    svg("text", { y: 22 * index - 11 * lines.length + 16, class: "halo" }, line),
  );
  return svg(
    "svg",
    { class: "drawing", viewBox: "-222 -222 444 444", role: "img", "aria-label": `The ring: ${lines.join(", ")}` },
    definitions(),
    svg("g", {}, zones(arcs)),
    svg("g", {}, partitions(cluster, selected)),
    svg("g", {}, arcs.map((arc) => share(arc, arc.node === selected))),
    svg("g", {}, hints(arcs)),
    text,
  );
}

function definitions() {
  const hatch = { id: "hatch", width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" };
  const arrow = { id: "arrow", viewBox: "0 0 8 8", refX: 6, refY: 4, markerWidth: 6, markerHeight: 6, orient: "auto" };
  return svg(
    "defs",
    {},
    svg("pattern", hatch, svg("rect", { width: 6, height: 6 }), svg("line", { x1: 3, x2: 3, y2: 6 })),
    svg("marker", arrow, svg("path", { d: "M0 0L8 4L0 8Z" })),
  );
}

/**
 * Divides the circle by the nodes' shares. A node without a share gets half of an average one, so that it is visible.
 * @param {ClusterNode[]} nodes
 * @returns {Arc[]}
 */
function arcsOf(nodes) {
  const widths = nodes.map((node) => node.share || 0.5 / nodes.length);
  const total = widths.reduce((sum, width) => sum + width, 0);
  const gap = Math.min(0.004, 0.1 / nodes.length);
  let end = 0;
  return nodes.map((node, index) => ({ node, from: end + gap, to: (end += widths[index] / total) - gap }));
}

/**
 * @param {number} radius
 * @param {number} angle
 */
function point(radius, angle) {
  return [Math.sin(2 * Math.PI * angle), -Math.cos(2 * Math.PI * angle)].map((unit) => (radius * unit).toFixed(1));
}

/**
 * The path of an arc, without its first command. It has two halves, because one SVG arc cannot be a full circle.
 * @param {number} radius
 * @param {number} from
 * @param {number} to
 */
function along(radius, from, to) {
  const half = (/** @type {number} */ end) => `A${radius} ${radius} 0 0 ${to > from ? 1 : 0} ${point(radius, end)}`;
  return `${point(radius, from)}${half((from + to) / 2)}${half(to)}`;
}

/**
 * @param {string} style
 * @param {number[]} radii
 * @param {number} from
 * @param {number} to
 */
function band(style, [inner, outer], from, to) {
  return svg("path", { class: style, d: `M${along(outer, from, to)}L${along(inner, to, from)}Z` });
}

/**
 * @param {Arc} arc
 * @param {boolean} isSelected
 */
function share({ node, from, to }, isSelected) {
  const [tone, state] = node.state;
  const [x, y] = point((NODE_RADII[0] + NODE_RADII[1]) / 2, (from + to) / 2);
  const copied = node.progress?.partitions ? node.progress["partitions-done"] / node.progress.partitions : 0;
  const label = tone === "good" ? `${node.number}` : `${node.number} ${SYMBOLS[tone]}`;
  return svg(
    "g",
    {},
    svg("title", {}, `${node.address}: ${state}`),
    band(`share ${tone}${isSelected ? " selected" : ""}`, NODE_RADII, from, to),
    copied > 0 && band("copied", [NODE_RADII[0] + 2, NODE_RADII[1] - 2], from, from + copied * (to - from)),
    (to - from > 0.02 || tone !== "good" || isSelected) && svg("text", { x, y, class: "label halo" }, label),
  );
}

/** @param {Arc[]} arcs */
function zones(arcs) {
  const groups = [...Map.groupBy(arcs, (arc) => arc.node.zone)].filter(([zone]) => zone !== "");
  return groups.flatMap(([zone, group], index) => {
    const [from, to] = [group[0].from, group[group.length - 1].to];
    // In the lower half, the text runs the other way, so that it is not upside down.
    const isLow = Math.abs((from + to) / 2 - 0.5) < 0.25;
    const d = `M${isLow ? along(ZONE_RADIUS, to, from) : along(ZONE_RADIUS, from, to)}`;
    const name = svg("textPath", { href: `#zone-${index}`, startOffset: "50%" }, zone);
    return [svg("path", { id: `zone-${index}`, class: "zone", d }), svg("text", { dy: isLow ? 17 : -7 }, name)];
  });
}

/**
 * Draws the partitions in the order of their slots, with one band for each run that looks alike.
 * @param {Cluster} cluster
 * @param {ClusterNode | undefined} selected
 */
function partitions({ nodes, ring }, selected) {
  const down = new Set(nodes.filter((node) => !node.isReachable).map((node) => node.address));
  const styles = ring.homes.map(([, , homes]) => {
    if (selected) return homes.includes(selected.address) ? "held" : "whole";
    return homes.some((home) => down.has(home)) ? "degraded" : "whole";
  });
  const starts = [...styles.keys()].filter((index) => styles[index] !== styles[index - 1]);
  return starts.map((start, index) =>
    band(styles[start], PARTITION_RADII, start / styles.length, (starts[index + 1] ?? styles.length) / styles.length),
  );
}

/**
 * Draws an arrow from each node that holds hints to the node that they are for.
 * @param {Arc[]} arcs
 */
function hints(arcs) {
  const end = (/** @type {Arc} */ arc) => point(PARTITION_RADII[0] - 4, (arc.from + arc.to) / 2);
  const targets = arcs.filter((arc) => arc.node.hintedBytes > 0);
  const pairs = targets.flatMap((target) =>
    arcs.filter((holder) => holder.node.status?.["hinted-bytes"][target.node.id]).map((holder) => [holder, target]),
  );
  return pairs.slice(0, ARROWS_MAX).map(([holder, target]) => svg("path", { class: "hint", d: `M${end(holder)}L${end(target)}` }));
}
