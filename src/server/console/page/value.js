// Reads a value of any type, one page at a time.

import { abridged, boundary, readable, toBytes } from "./bytes.js";
import { TooLargeError, attempt, run } from "./client.js";
import { badge, button, html, note, table } from "./dom.js";
import { counted, duration, size } from "./format.js";
import { paged } from "./pages.js";
import { asText } from "./resp.js";
import { TEXT_PAGE_BYTES, bytesOf, resolver } from "./siblings.js";

/** @typedef {import("./key.js").OpenKey} OpenKey */
/** @typedef {{rows: (Uint8Array | string | number)[][], next: string | null}} Rows */
/**
 * @typedef {object} Type
 * @property {string} name
 * @property {string} length The command that returns the length.
 * @property {[string, string?]} [unit] What the length counts, in the singular and plural. The default is bytes.
 * @property {string[]} [columns]
 * @property {(key: OpenKey, cursor: string, count: number) => Promise<Rows>} [read]
 * @property {boolean} [hasSiblings] Whether the second column can have several concurrent values.
 */

const PAGE_ROWS = 50;

/** A longer string is read in pieces, and its siblings are not shown. */
const WHOLE_BYTES_MAX = 1 << 20;

/** @type {Record<string, Type>} */
export const TYPES = {
  string: { name: "A string", length: "STRLEN" },
  hash: { name: "A hash", length: "HLEN", unit: ["field"], columns: ["Field", "Value"], read: scan("HSCAN", 2), hasSiblings: true },
  set: { name: "A set", length: "SCARD", unit: ["member"], columns: ["Member"], read: scan("SSCAN", 1) },
  zset: { name: "A sorted set", length: "ZCARD", unit: ["member"], columns: ["Member", "Score"], read: readRanks, hasSiblings: true },
  list: { name: "A list", length: "LLEN", unit: ["element"], columns: ["Index", "Element"], read: readList },
  stream: { name: "A stream", length: "XLEN", unit: ["entry", "entries"], columns: ["ID", "Field", "Value"], read: readStream },
  "ReJSON-RL": { name: "A JSON document", length: "JSON.DEBUG MEMORY" },
  "MBbloom--": { name: "A Bloom filter", length: "BF.CARD", unit: ["item"], columns: ["Property", "Value"], read: readFilter },
};

/**
 * @param {OpenKey} key
 * @returns {Promise<Node>}
 */
export async function valueOf(key) {
  if (TYPES[key.type].read) return html("div", {}, await openField(key), paged("0", (cursor) => collectionPage(key, cursor)));
  if (key.length > WHOLE_BYTES_MAX && key.type === "ReJSON-RL") {
    return note(`This document is larger than ${size(WHOLE_BYTES_MAX)}. Read it with JSON.GET. If it has siblings, merge them with DYN.GET and DYN.SET.`);
  }
  if (key.length > WHOLE_BYTES_MAX) {
    const limit = note(`This string is larger than ${size(WHOLE_BYTES_MAX)}. If it has siblings, merge them with DYN.GET and DYN.SET.`);
    return html("div", {}, paged(0, (start) => stringPage(key, start)), limit);
  }
  const options = key.type === "string" ? ["DEADLINES"] : [];
  const [[context, values, deadlines]] = await run([["DYN.GET", key.name, ...options]], key.database);
  return values.length > 1 ? resolver(key, null, { context, values, deadlines }) : bytesOf(values[0] ?? new Uint8Array());
}

/**
 * Shows the siblings of the field or member that the address names, which may be on any page of a large collection.
 * @param {OpenKey} key
 */
async function openField(key) {
  if (!key.field || !TYPES[key.type].hasSiblings) return null;
  const [[context, values]] = await run([["DYN.GET", key.name, "FIELD", key.field]], key.database);
  return values.length > 1 ? resolver(key, key.field, { context, values: values.map(toBytes) }) : null;
}

/**
 * @param {OpenKey} key
 * @param {number} start
 */
async function stringPage(key, start) {
  const [bytes] = await run([["GETRANGE", key.name, start, start + TEXT_PAGE_BYTES]], key.database);
  const isLast = bytes.length <= TEXT_PAGE_BYTES;
  const end = isLast ? bytes.length : boundary(bytes, TEXT_PAGE_BYTES);
  return { content: html("pre", { tabindex: 0 }, readable(bytes.subarray(0, end))), next: isLast ? null : start + end };
}

/**
 * @param {OpenKey} key
 * @param {string} cursor
 * @returns {Promise<import("./pages.js").Page<string>>}
 */
async function collectionPage(key, cursor, count = PAGE_ROWS) {
  const { columns = [], read, hasSiblings } = TYPES[key.type];
  try {
    const { rows, next } = (await read?.(key, cursor, count)) ?? { rows: [], next: null };
    const names = hasSiblings ? rows.map(([name]) => toBytes(name)) : [];
    const versions = await attempt(names.map((name) => ["DYN.GET", key.name, "FIELD", name]), key.database);
    const expiries = key.type === "hash" ? await fieldExpiries(key, names) : [];
    const headings = [...columns, ...(expiries.length > 0 ? ["Expires"] : []), "Conflict"];
    const detail = html("div", { tabindex: -1 });
    const open = (/** @type {Node} */ content) => {
      detail.replaceChildren(content);
      detail.focus();
    };
    const cells = rows.map((row, index) => {
      const [context, values = []] = Array.isArray(versions[index]) ? versions[index] : [];
      const siblings = values.length > 1 && [
        badge("warning", counted(values.length, "sibling")),
        " ",
        button("Resolve", () => open(resolver(key, names[index], { context, values: values.map(toBytes) }))),
      ];
      return [...row.map((value) => cell(toBytes(value), open)), ...expiries.slice(index, index + 1), siblings];
    });
    return { content: html("div", {}, table("Contents", headings, cells), detail), next };
  } catch (error) {
    if (error instanceof TooLargeError && count > 1) return collectionPage(key, cursor, Math.floor(count / 5) || 1);
    throw error;
  }
}

/**
 * Says when each field expires. The list is empty if none does, or if the user or the cluster cannot run HPTTL.
 * @param {OpenKey} key
 * @param {Uint8Array[]} names
 * @returns {Promise<string[]>}
 */
async function fieldExpiries(key, names) {
  if (names.length === 0) return [];
  const [leftMs] = await attempt([["HPTTL", key.name, "FIELDS", names.length, ...names]], key.database);
  if (!Array.isArray(leftMs) || leftMs.every((ms) => ms < 0)) return [];
  return leftMs.map((ms) => (ms < 0 ? "" : `in ${duration(ms / 1000)}`));
}

/**
 * @param {Uint8Array} bytes
 * @param {(content: Node) => void} open
 */
function cell(bytes, open) {
  const text = abridged(bytes);
  const more = text.endsWith("…") && button(`Show all ${size(bytes.length)}`, () => open(bytesOf(bytes)));
  return [html("code", { class: text.length <= 24 && "short" }, text), more && " ", more];
}

/**
 * @template Item
 * @param {Item[]} items
 * @param {number} width
 */
function grouped(items, width) {
  return Array.from({ length: items.length / width }, (_, index) => items.slice(index * width, (index + 1) * width));
}

/**
 * @param {string} command
 * @param {number} width How many items of the reply form one row.
 * @returns {Type["read"]}
 */
function scan(command, width) {
  return async (key, cursor, count) => {
    const [[next, items]] = await run([[command, key.name, cursor, "COUNT", count]], key.database);
    return { rows: grouped(items, width), next: asText(next) === "0" ? null : asText(next) };
  };
}

/** @type {NonNullable<Type["read"]>} */
async function readRanks(key, cursor, count) {
  const end = Number(cursor) + count;
  const [rows] = await run([["ZRANGE", key.name, cursor, end - 1, "WITHSCORES"]], key.database);
  return { rows, next: end < key.length ? String(end) : null };
}

/** @type {NonNullable<Type["read"]>} */
async function readList(key, cursor, count) {
  const end = Number(cursor) + count;
  /** @type {Uint8Array[][]} */
  const [items] = await run([["LRANGE", key.name, cursor, end - 1]], key.database);
  return { rows: items.map((item, index) => [Number(cursor) + index, item]), next: end < key.length ? String(end) : null };
}

/** @type {NonNullable<Type["read"]>} */
async function readFilter(key) {
  const [info] = await run([["BF.INFO", key.name]], key.database);
  return { rows: Object.entries(info).map(([name, value]) => [name, value ?? "None"]), next: null };
}

/** @type {NonNullable<Type["read"]>} */
async function readStream(key, cursor, count) {
  /** @type {[Uint8Array, Uint8Array[]][][]} */
  const [entries] = await run([["XRANGE", key.name, cursor, "+", "COUNT", count + 1]], key.database);
  const rows = entries.slice(0, count).flatMap(([id, fields]) => grouped(fields, 2).map((pair) => [id, ...pair]));
  return { rows, next: entries.length > count ? asText(entries[count][0]) : null };
}
