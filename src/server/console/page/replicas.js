// Shows what each replica holds for a key, without repairing anything.

import { abridged } from "./bytes.js";
import { run } from "./client.js";
import { badge, button, failure, html, note, table } from "./dom.js";
import { count, duration } from "./format.js";
import { asText } from "./resp.js";

/** @typedef {import("./key.js").OpenKey} OpenKey */
/**
 * @typedef {{state: Uint8Array, "age-ms": number, bytes: number, name?: Uint8Array, value?: Uint8Array,
 *   "member-of"?: Uint8Array, added?: Uint8Array}} Sibling
 * @typedef {{address: Uint8Array, role: Uint8Array, reachable: Uint8Array, agrees?: Uint8Array, error?: Uint8Array,
 *   siblings?: Sibling[], "siblings-total"?: number}} Replica
 */

const PREVIEW_SIBLINGS = 5;

/** Every replica sends its whole copy to be compared, so above these lengths the operator has to ask for it. */
const AUTOMATIC_MAX = { bytes: 1 << 20, elements: 1000 };

/** @param {OpenKey} key */
export function replicas(key) {
  const element = html("div", { tabindex: -1 });
  const load = async () => element.replaceChildren(...(await explain(key).catch((error) => [failure(error)])));
  if (key.length <= (["string", "ReJSON-RL"].includes(key.type) ? AUTOMATIC_MAX.bytes : AUTOMATIC_MAX.elements)) {
    void load();
  } else {
    const compare = button("Compare the replicas", () => void load().then(() => element.focus()));
    element.append(note("This reads the whole key from every replica."), compare);
  }
  return element;
}

/** @param {OpenKey} key */
async function explain(key) {
  /** @type {{slot: number, partition: number, replicas: Replica[]}[]} */
  const [{ slot, partition, replicas }] = await run([["DYN.EXPLAIN", key.name, "PREVIEW", PREVIEW_SIBLINGS]], key.database);
  const holders = replicas.filter((replica) => asText(replica.role) === "home" || replica["siblings-total"]);
  const rows = holders.map((replica) => [
    [asText(replica.address), html("small", {}, `${asText(replica.role)} node`)],
    stateOf(replica),
    holdings(replica),
  ]);
  return [table("Replicas", ["Node", "State", "Holds"], rows), note(`The key is in slot ${slot} of partition ${partition}.`)];
}

/** @param {Replica} replica */
function stateOf({ error, agrees }) {
  if (error) return badge("critical", "no response");
  return asText(agrees) === "yes" ? badge("good", "up to date") : badge("warning", "differs");
}

/** @param {Replica} replica */
function holdings({ error, reachable, siblings = [], "siblings-total": total = 0 }) {
  if (error) return `unknown: ${asText(reachable) === "no" ? "the node is unreachable" : asText(error)}`;
  if (total === 0) return "nothing";
  return [...siblings.map(version), total > siblings.length && html("small", {}, `and ${count(total - siblings.length)} more records`)];
}

/** @param {Sibling} sibling */
function version(sibling) {
  const { name, value, bytes, added } = sibling;
  const [state, kind] = asText([sibling.state, sibling["member-of"]]);
  // Scores, list positions and stream entries are stored in binary forms that would mean nothing to the reader.
  const parts = [
    name && ["hash", "set", "zset"].includes(kind) && abridged(name),
    value && [undefined, "hash", "list", "ReJSON-RL"].includes(kind) && abridged(value, bytes),
  ].filter(Boolean);
  const facts = [
    parts.length === 0 && state === "live" && "a record",
    added && `incremented by ${asText(added)}`,
    state !== "live" && state,
    `written ${duration(sibling["age-ms"] / 1000)} ago`,
  ].filter(Boolean);
  return html("div", {}, html("code", {}, parts.join(" = ")), html("span", { class: "note" }, ` ${facts.join(", ")}`));
}
