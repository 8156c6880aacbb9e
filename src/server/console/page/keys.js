// The keys view: a search by pattern, beside the key that is open.

import { abridged, escaped, unescaped } from "./bytes.js";
import { run } from "./client.js";
import { card, html, note } from "./dom.js";
import { keyCard } from "./key.js";
import { paged } from "./pages.js";
import { asText } from "./resp.js";

const DATABASES = 16;
const PAGE_KEYS = 50;

/** A pattern that matches little must not scan the whole database unless the operator asks for more. */
const SCANS_PER_PAGE_MAX = 20;

/** The search stays on the page while keys are opened, so that it keeps its position. */
let shown = { search: "", element: html("div") };

/**
 * @param {HTMLElement} view
 * @param {URLSearchParams} route
 */
export function showKeys(view, route) {
  const [database, pattern, name] = [Number(route.get("db") ?? 0), route.get("match") ?? "*", route.get("key")];
  const search = JSON.stringify([database, pattern]);
  if (shown.search !== search || !shown.element.isConnected) {
    const hadFocus = shown.element.contains(document.activeElement);
    shown = { search, element: html("div", { class: "columns keys" }, searchCard(database, pattern), html("div")) };
    view.replaceChildren(shown.element);
    if (hadFocus) view.querySelector("input")?.focus();
  }
  const key = name === null ? card("No key is open", note("Select a key to see its value and what each replica holds.")) : keyCard({ database, name: unescaped(name) });
  shown.element.lastChild?.replaceWith(key);
  if (name !== null) key.querySelector("h2")?.focus();
}

/**
 * @param {number} database
 * @param {string} pattern
 */
function searchCard(database, pattern) {
  const input = html("input", { value: pattern, autocapitalize: "none", spellcheck: "false" });
  const options = Array.from({ length: DATABASES }, (_, index) => html("option", { selected: index === database }, `${index}`));
  const select = html("select", {}, options);
  const form = html(
    "form",
    { class: "controls", role: "search" },
    html("label", { class: "grow" }, "Pattern", input),
    html("label", {}, "Database", select),
    html("button", { class: "primary" }, "Search"),
  );
  const results = () => paged("0", (cursor) => findKeys(database, pattern, cursor));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const [db, match] = [select.value, input.value || "*"];
    if (Number(db) === database && match === pattern) form.nextSibling?.replaceWith(results());
    else location.hash = `keys?${new URLSearchParams({ db, match })}`;
  });
  return card("Search", form, results());
}

/**
 * @param {number} database
 * @param {string} pattern
 * @param {string} cursor
 */
async function findKeys(database, pattern, cursor) {
  /** @type {Uint8Array[]} */
  const names = [];
  for (let scans = 0; scans < SCANS_PER_PAGE_MAX && names.length < PAGE_KEYS; scans++) {
    // The fewer keys match, the further each call looks.
    const count = Math.min(5000, Math.ceil((PAGE_KEYS * 2 ** scans) / (names.length + 1)));
    const [[next, found]] = await run([["SCAN", cursor, "MATCH", pattern, "COUNT", Math.max(PAGE_KEYS, count)]], database);
    names.push(...found);
    cursor = asText(next);
    if (cursor === "0") break;
  }
  const items = names.map((name) => ({ name, key: escaped(name) })).sort((a, b) => a.key.localeCompare(b.key, "en", { numeric: true }));
  const links = items.map(({ name, key }) => {
    const href = `#keys?${new URLSearchParams({ db: String(database), match: pattern, key })}`;
    return html("li", {}, html("a", { href }, html("code", {}, abridged(name))));
  });
  const nothing = cursor === "0" ? "No matching keys were found." : "No key has matched so far. Next searches further.";
  const content = links.length > 0 ? html("ul", { class: "found", "aria-label": "Keys" }, links) : note(nothing);
  return { content, next: cursor === "0" ? null : cursor };
}
