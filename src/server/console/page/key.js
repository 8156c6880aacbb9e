// One open key: its type, its value, and what each replica holds.

import { readable } from "./bytes.js";
import { run } from "./client.js";
import { button, failure, html, note } from "./dom.js";
import { counted, duration, size } from "./format.js";
import { replicas } from "./replicas.js";
import { TYPES, valueOf } from "./value.js";

/**
 * @typedef {{database: number, name: Uint8Array, field?: Uint8Array}} Key
 * @typedef {Key & {type: string, length: number, reload: (message?: string) => void}} OpenKey
 */

/** @param {Key} key */
export function keyCard(key) {
  const title = html("h2", { tabindex: -1 }, html("code", {}, readable(key.name) || "(empty)"));
  const [status, body] = [html("div", { role: "status" }), html("div", {}, "Loading…")];

  async function reload(message = "") {
    body.replaceChildren(...(await details(key, reload).catch((error) => [failure(error)])));
    status.replaceChildren(message && html("p", { class: "done" }, `✓ ${message}`));
    // The button that had the focus is gone.
    if (message) title.focus();
  }

  void reload();
  const controls = html("div", { class: "controls" }, button("Reload", () => void reload()));
  return html("section", { class: "card", "aria-label": "The open key" }, title, status, body, controls);
}

/**
 * @param {Key} key
 * @param {OpenKey["reload"]} reload
 * @returns {Promise<Node[]>}
 */
async function details(key, reload) {
  const heading = html("h3", {}, "Replicas");
  let type, leftMs, length;
  try {
    [type, leftMs] = await run([["TYPE", key.name], ["PTTL", key.name]], key.database);
    [length] = type in TYPES ? await run([[...TYPES[type].length.split(" "), key.name]], key.database) : [0];
  } catch (error) {
    // Without a quorum there is no value, but the replicas that are up can still be inspected.
    return [failure(error), heading, replicas({ ...key, type: "unknown", length: Infinity, reload })];
  }
  const open = { ...key, type, length, reload };
  if (!(type in TYPES)) return [note("This key does not exist."), heading, replicas(open)];
  const { name, unit } = TYPES[type];
  const expiry = leftMs < 0 ? "does not expire" : `expires in ${duration(leftMs / 1000)}`;
  const summary = note(`${name} of ${unit ? counted(length, ...unit) : size(length)} that ${expiry}.`);
  return [summary, await valueOf(open).catch(failure), heading, replicas(open)];
}
