// The keys view: a search by pattern or for siblings, beside the key that is open.

import { abridged, escaped, globOf, unescaped } from "./bytes.js";
import { run } from "./client.js";
import { card, html, note } from "./dom.js";
import { counted } from "./format.js";
import { keyCard } from "./key.js";
import { paged } from "./pages.js";
import { asText } from "./resp.js";

const DATABASES = 16;
const PAGE_KEYS = 50;

/** A pattern that matches little must not scan the whole database unless the operator asks for more. */
const SCANS_PER_PAGE_MAX = 20;

/** A search for siblings reads every key that it examines, so each call examines fewer. */
const SIBLINGS_COUNT_MAX = 500;

/** A key in the results has a link to each of its first fields with siblings. */
const FIELD_LINKS_MAX = 5;

/** @typedef {{database: number, pattern: string, onlySiblings: boolean}} Search */

/** The search stays on the page while keys are opened, so that it keeps its position. */
let shown = { search: "", element: html("div") };

/**
 * @param {HTMLElement} view
 * @param {URLSearchParams} route
 */
export function showKeys(view, route) {
  const [database, pattern, name] = [Number(route.get("db") ?? 0), route.get("match") ?? "*", route.get("key")];
  const terms = { database, pattern, onlySiblings: route.has("siblings") };
  const search = JSON.stringify(terms);
  if (shown.search !== search || !shown.element.isConnected) {
    const hadFocus = shown.element.contains(document.activeElement);
    shown = { search, element: html("div", { class: "columns keys" }, searchCard(terms), html("div")) };
    view.replaceChildren(shown.element);
    if (hadFocus) view.querySelector("input")?.focus();
  }
  const field = route.get("field");
  const key =
    name === null
      ? card("No key is open", note("Select a key to see its value and what each replica holds."))
      : keyCard({ database, name: unescaped(name), field: field === null ? undefined : unescaped(field) });
  shown.element.lastChild?.replaceWith(key);
  if (name !== null) key.querySelector("h2")?.focus();
}

/**
 * The address of a search, and of a key that is open beside it.
 * @param {Search} search
 * @param {string} [key]
 * @param {Uint8Array} [field]
 */
function addressOf({ database, pattern, onlySiblings }, key, field) {
  const route = new URLSearchParams({ db: String(database), match: pattern });
  if (onlySiblings) route.set("siblings", "1");
  if (key !== undefined) route.set("key", key);
  if (field !== undefined) route.set("field", escaped(field));
  return `#keys?${route}`;
}

/** @param {Search} search */
function searchCard(search) {
  const { database, pattern, onlySiblings } = search;
  const input = html("input", { value: pattern, autocapitalize: "none", spellcheck: "false" });
  const options = Array.from({ length: DATABASES }, (_, index) => html("option", { selected: index === database }, `${index}`));
  const select = html("select", {}, options);
  const scope = html("select", {}, html("option", {}, "All keys"), html("option", { selected: onlySiblings }, "With siblings"));
  const form = html(
    "form",
    { class: "controls", role: "search" },
    html("label", { class: "grow" }, "Pattern", input),
    html("label", {}, "Database", select),
    html("label", {}, "Show", scope),
    html("button", { class: "primary" }, "Search"),
  );
  const results = () => paged("0", (cursor) => findKeys(search, cursor));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const address = addressOf({ database: Number(select.value), pattern: input.value || "*", onlySiblings: scope.selectedIndex === 1 });
    if (address === addressOf(search)) form.nextSibling?.replaceWith(results());
    else location.hash = address;
  });
  return card("Search", form, results());
}

/**
 * @param {Search} search
 * @param {string} cursor
 */
async function findKeys(search, cursor) {
  const { database, pattern, onlySiblings } = search;
  /** @type {Map<string, {name: Uint8Array, fields: Uint8Array[], siblings: number}>} */
  const keys = new Map();
  for (let scans = 0; scans < SCANS_PER_PAGE_MAX && keys.size < PAGE_KEYS; scans++) {
    // The fewer keys match, the further each call looks.
    const count = Math.min(onlySiblings ? SIBLINGS_COUNT_MAX : 5000, Math.ceil((PAGE_KEYS * 2 ** scans) / (keys.size + 1)));
    const command = [onlySiblings ? "DYN.SIBLINGS" : "SCAN", cursor, "MATCH", globOf(pattern), "COUNT", Math.max(PAGE_KEYS, count)];
    const [[next, found]] = await run([command], database);
    for (const result of found) {
      const [name, field, siblings] = onlySiblings ? result : [result, null, 0];
      const fields = keys.get(escaped(name))?.fields ?? [];
      if (field !== null) fields.push(field);
      keys.set(escaped(name), { name, fields, siblings });
    }
    cursor = asText(next);
    if (cursor === "0") break;
  }
  const items = [...keys].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
  const links = items.map(([key, { name, fields, siblings }]) => {
    const amount = fields.length > 0 ? `siblings in ${counted(fields.length, "field")}` : counted(siblings, "sibling");
    const detail = onlySiblings && html("span", { class: "note" }, ` ${amount}`);
    const fieldLinks = fields.slice(0, FIELD_LINKS_MAX).map((field) => {
      return html("a", { class: "field", href: addressOf(search, key, field) }, html("code", {}, abridged(field)));
    });
    return html("li", {}, html("a", { href: addressOf(search, key, fields[0]) }, html("code", {}, abridged(name)), detail), fieldLinks);
  });
  const nothing = cursor === "0" ? "No matching keys were found." : "No key has matched so far. Next searches further.";
  const content = links.length > 0 ? html("ul", { class: "found", "aria-label": "Keys" }, links) : note(nothing);
  return { content, next: cursor === "0" ? null : cursor };
}
