// Formats quantities for people.

/** @param {number} value */
export function count(value) {
  return value.toLocaleString("en-US", { maximumFractionDigits: value < 10 ? 1 : 0 });
}

/**
 * @param {number} value
 * @param {string} singular
 */
export function counted(value, singular, plural = `${singular}s`) {
  return `${count(value)} ${value === 1 ? singular : plural}`;
}

/** @param {number} bytes */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${count(bytes / 1024 ** power)}\u00a0${units[power]}`;
}

/** @param {number} microseconds */
export function latency(microseconds) {
  if (microseconds < 1e3) return `${count(microseconds)}\u00a0µs`;
  return microseconds < 1e6 ? `${count(microseconds / 1e3)}\u00a0ms` : `${count(microseconds / 1e6)}\u00a0s`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)}\u00a0s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)}\u00a0min`;
  return seconds < 2 * 86_400 ? `${Math.round(seconds / 3600)}\u00a0h` : `${Math.round(seconds / 86_400)}\u00a0days`;
}

/** @param {number} fraction */
export function percent(fraction) {
  return `${count(100 * fraction)}%`;
}

/** @param {number} unixSeconds */
export function timeOfDay(unixSeconds) {
  return new Date(1000 * unixSeconds).toLocaleTimeString("en-GB");
}

/**
 * Joins the first few items, and says how many are left out.
 * @param {string[]} items
 */
export function some(items, separator = ", ") {
  return items.slice(0, 3).join(separator) + (items.length > 3 ? ` (and ${items.length - 3} more)` : "");
}
