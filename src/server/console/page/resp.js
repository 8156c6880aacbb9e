// Encodes commands in RESP and decodes RESP3 replies. Bulk strings stay bytes, because keys and values may be binary.

/** @typedef {(string | number | Uint8Array)[]} Command */

/** An error reply from the node. */
export class ReplyError extends Error {}

const decoder = new TextDecoder();

/** @param {Command[]} commands */
export function encode(commands) {
  const parts = commands.flatMap((command) => [
    `*${command.length}\r\n`,
    ...command.flatMap((argument) => {
      const bytes = new Blob([typeof argument === "number" ? String(argument) : /** @type {BlobPart} */ (argument)]);
      return [`$${bytes.size}\r\n`, bytes, "\r\n"];
    }),
  ]);
  return new Blob(parts);
}

/**
 * Decodes consecutive replies. A map becomes an object, and an error a ReplyError.
 * @param {Uint8Array} bytes
 * @returns {any[]}
 */
export function decode(bytes) {
  let position = 0;

  /** @returns {any} */
  function next() {
    const end = bytes.indexOf(13, position);
    if (end < 0) throw new Error("The node closed the connection in the middle of a reply.");
    const type = String.fromCharCode(bytes[position]);
    const line = decoder.decode(bytes.subarray(position + 1, end));
    position = end + 2;
    switch (type) {
      case "-":
        return new ReplyError(line);
      case ":":
        return Number(line);
      case "_":
        return null;
      case "$":
      case "=":
        if (line === "-1") return null;
        position += Number(line) + 2;
        return bytes.subarray(end + 2, position - 2);
      case "*":
      case "~":
        return Array.from({ length: Number(line) }, next);
      case "%":
        return Object.fromEntries(Array.from({ length: Number(line) }, () => [asText(next()), next()]));
      default:
        // Simple strings, and doubles, which are shown as the node wrote them.
        return line;
    }
  }

  const replies = [];
  while (position < bytes.length) replies.push(next());
  return replies;
}

/**
 * Converts all bulk strings in a reply to text. Use it only for replies that contain no keys or values.
 * @param {any} reply
 * @returns {any}
 */
export function asText(reply) {
  if (reply instanceof Uint8Array) return decoder.decode(reply);
  if (Array.isArray(reply)) return reply.map(asText);
  if (reply === null || typeof reply !== "object" || reply instanceof Error) return reply;
  return Object.fromEntries(Object.entries(reply).map(([name, value]) => [name, asText(value)]));
}
