// Shows arbitrary bytes as text and reads them back, with the \xNN escapes that redis-cli uses.

const encoder = new TextEncoder();
const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Characters that are invisible or reorder their neighbours. A text area would also drop a carriage return. */
const UNPRINTABLE = /[^\P{C}\n\t]|[\u2028\u2029]/u;

/**
 * Returns the bytes as text, or null unless they are printable UTF-8.
 * @param {Uint8Array} bytes
 */
export function printable(bytes) {
  try {
    const text = strict.decode(bytes);
    return UNPRINTABLE.test(text) ? null : text;
  } catch {
    return null;
  }
}

/**
 * Returns text from which `unescaped` recovers exactly these bytes.
 * @param {Uint8Array} bytes
 */
export function escaped(bytes) {
  let text = "";
  for (let at = 0; at < bytes.length; ) {
    const first = bytes[at];
    const length = first < 0xc0 ? 1 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
    // Throwing an exception for each invalid byte would be slow.
    const isPlausible = first < 0x80 || (length > 1 && bytes[at + 1] >> 6 === 2);
    const character = isPlausible ? printable(bytes.subarray(at, at + length)) : null;
    text += character === null ? `\\x${first.toString(16).padStart(2, "0")}` : character === "\\" ? "\\\\" : character;
    at += character === null ? 1 : length;
  }
  return text;
}

/** @param {string} text */
export function unescaped(text) {
  const parts = text.split(/(\\x[0-9a-fA-F]{2}|\\\\)/).map((part, index) => {
    if (index % 2 === 0) return [...encoder.encode(part)];
    return [part === "\\\\" ? 0x5c : parseInt(part.slice(2), 16)];
  });
  return Uint8Array.from(parts.flat());
}

/**
 * Converts a search into a glob pattern. A search with a \xNN escape spells a name as it is shown, so only its `*` and `?`
 * are wildcards.
 * @param {string} search
 */
export function globOf(search) {
  if (!/\\x[0-9a-f]{2}/i.test(search)) return toBytes(search);
  const parts = search.split(/([*?])/).map((part, index) => {
    return index % 2 === 1 ? [...toBytes(part)] : [...unescaped(part)].flatMap((byte) => [0x5c, byte]);
  });
  return Uint8Array.from(parts.flat());
}

/**
 * Returns printable bytes as they are, and any others with escapes.
 * @param {Uint8Array} bytes
 */
export function readable(bytes) {
  return printable(bytes) ?? escaped(bytes);
}

/**
 * Returns the position nearest before `at` that does not split a UTF-8 character.
 * @param {Uint8Array} bytes
 * @param {number} at
 */
export function boundary(bytes, at) {
  const back = [0, 1, 2, 3].find((back) => bytes[at - back] >> 6 !== 2) ?? 0;
  return Math.max(0, at - back);
}

/**
 * Shows the start of a value.
 * @param {Uint8Array} bytes
 * @param {number} length The length of the whole value, if `bytes` is only its start.
 */
export function abridged(bytes, length = bytes.length) {
  const most = 120;
  if (length === 0) return "(empty)";
  return length <= most ? readable(bytes) : `${readable(bytes.subarray(0, boundary(bytes, most)))}…`;
}

/** @param {string | number | Uint8Array} value */
export function toBytes(value) {
  return value instanceof Uint8Array ? value : encoder.encode(String(value));
}
