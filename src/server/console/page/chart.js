// A line chart of the last 15 minutes. Its coordinates are percentages, so it fits any width without scaling its text.

import { html, svg } from "./dom.js";

/** @typedef {{name: string, points: [time: number, value: number | null][]}} Series */
/** @typedef {{ticks: number[], fraction: (value: number) => number}} Scale */

export const HISTORY_S = 15 * 60;

/** Points that are further apart than this are not joined. */
const GAP_S = 5;

/** The plot spans these percentages of the height. The labels take the rest. */
const [TOP, BOTTOM] = [9, 88];

/**
 * @param {number[]} values
 * @returns {Scale}
 */
export function linear(values) {
  const most = Math.max(2, ...values);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * ([1, 2, 4, 6, 8].find((step) => step * power >= most) ?? 10);
  return { ticks: [0, top / 2, top], fraction: (value) => value / top };
}

/**
 * @param {number[]} values
 * @returns {Scale}
 */
export function logarithmic(values) {
  const exponent = (/** @type {number} */ value) => Math.log10(Math.max(1, value));
  const low = Math.floor(exponent(Math.min(100, ...values)));
  const high = Math.ceil(exponent(Math.max(1000, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, step) => 10 ** (low + step));
  return { ticks, fraction: (value) => (exponent(value) - low) / (high - low) };
}

/**
 * @param {string} label
 * @param {Series[]} series
 * @param {(values: number[]) => Scale} scaleOf
 * @param {(value: number) => string} format
 */
export function chart(label, series, scaleOf, format) {
  const { ticks, fraction } = scaleOf(series.flatMap(({ points }) => points.flatMap(([, value]) => value ?? [])));
  const y = (/** @type {number} */ value) => BOTTOM - (BOTTOM - TOP) * fraction(value);
  const grid = ticks.map((tick) => svg("line", { class: "grid", x2: "100%", y1: `${y(tick)}%`, y2: `${y(tick)}%` }));
  const values = ticks.map((tick) => svg("text", { y: `${y(tick)}%`, dy: -4 }, format(tick)));
  const times = ["15 min ago", "10 min", "5 min", "now"].map((text, index) => {
    const anchor = ["start", "middle", "middle", "end"][index];
    return svg("text", { x: `${(100 * index) / 3}%`, y: "98%", "text-anchor": anchor }, text);
  });
  const lines = series.map(({ points }, index) => svg("path", { class: `series series-${index}`, d: path(points, y) }));
  const plot = svg("svg", { viewBox: `0 0 ${HISTORY_S} 100`, preserveAspectRatio: "none" }, lines);
  const legend = series.map(({ name, points }, index) => {
    const latest = points.at(-1)?.[1] ?? null;
    const sample = svg("svg", { width: 26, height: 8 }, svg("path", { class: `series series-${index}`, d: "M2 4H24" }));
    return html("span", {}, sample, ` ${name} `, html("strong", {}, latest === null ? "–" : format(latest)));
  });
  const drawing = svg("svg", { class: "chart", role: "img", "aria-label": label }, grid, plot, values, times);
  return [html("p", { class: "legend" }, legend), drawing];
}

/**
 * @param {Series["points"]} points
 * @param {(value: number) => number} y
 */
function path(points, y) {
  const start = (points.at(-1)?.[0] ?? 0) - HISTORY_S;
  let previous = -Infinity;
  const steps = points.map(([time, value]) => {
    if (value === null) return "";
    const position = `${time - start} ${y(value).toFixed(1)}`;
    const isJoined = time - previous <= GAP_S;
    previous = time;
    // A line of length zero makes an isolated point visible.
    return isJoined ? `L${position}` : `M${position}h0`;
  });
  return steps.join("");
}
