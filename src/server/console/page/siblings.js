// Shows siblings side by side, and replaces them with one value.

import { abridged, boundary, escaped, printable, readable, toBytes, unescaped } from "./bytes.js";
import { run } from "./client.js";
import { badge, button, failure, html, messageOf, note } from "./dom.js";
import { counted, duration, size } from "./format.js";
import { paged } from "./pages.js";
import { ReplyError } from "./resp.js";

export const TEXT_PAGE_BYTES = 8192;

/**
 * Shows a value that has been read completely.
 * @param {Uint8Array} bytes
 */
export function bytesOf(bytes) {
  return paged(0, (start) => {
    const isLast = start + TEXT_PAGE_BYTES >= bytes.length;
    const end = isLast ? bytes.length : boundary(bytes, start + TEXT_PAGE_BYTES);
    return { content: html("pre", { tabindex: 0 }, readable(bytes.subarray(start, end))), next: isLast ? null : end };
  });
}

/**
 * @typedef {object} Siblings
 * @property {Uint8Array} context It covers exactly these values, so a sibling that is written meanwhile survives.
 * @property {Uint8Array[]} values
 * @property {number[]} [deadlines] The Unix millisecond at which each value expires, or -1. Only a string has them.
 */

/**
 * @param {import("./key.js").OpenKey} key
 * @param {Uint8Array | null} field The field or member that has the siblings, or null for a string.
 * @param {Siblings} siblings
 */
export function resolver(key, field, { context, values, deadlines }) {
  const outcome = html("div");
  const target = field ? [key.name, "FIELD", field] : [key.name];
  let isWriting = false;

  /**
   * The ID of each write that was tried, so that a second try after an error cannot add a second sibling.
   * @type {Map<string, string>}
   */
  const ids = new Map();

  /**
   * @param {Uint8Array} value
   * @param {number} [deadline] Without one, the value lasts as long as the longest of the siblings.
   */
  async function write(value, deadline) {
    // A second write with the same context would become a new sibling.
    if (isWriting) return;
    isWriting = true;
    const attempt = `${deadline} ${escaped(value)}`;
    const id = ids.get(attempt) ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
    ids.set(attempt, id);
    const command = ["DYN.SET", ...target, value, "CONTEXT", context, ...(field ? [] : expiry(deadline)), "ID", id];
    try {
      const [[, found]] = await run([["DYN.GET", ...target], command], key.database);
      const isUnchanged = [values, [value]].some((expected) => areSame(found.map(toBytes), expected));
      const warning = isUnchanged ? "" : " The key had changed since you opened it, so check what it holds now.";
      key.reload(`Replaced ${counted(values.length, "sibling")} with one value.${warning}`);
    } catch (error) {
      const advice = error instanceof ReplyError ? "" : " It is safe to try the same value again.";
      outcome.replaceChildren(failure(messageOf(error) + advice));
      isWriting = false;
    }
  }

  const isBinary = values.some((value) => printable(value) === null);
  const editor = html("textarea", { rows: 4, spellcheck: "false" });
  const copy = (/** @type {Uint8Array} */ value) => {
    editor.value = isBinary ? escaped(value) : readable(value);
    editor.focus();
  };
  const columns = values.map((value, index) =>
    html(
      "section",
      { "aria-label": `Sibling ${index + 1}` },
      html("strong", {}, `Sibling ${index + 1}`),
      html("span", { class: "note" }, ` ${size(value.length)}`, deadlines && `, ${lifetime(deadlines[index])}`),
      bytesOf(value),
      html("div", { class: "controls" }, button("Keep only this", () => write(value, deadlines?.[index])), button("Copy to editor", () => copy(value))),
    ),
  );
  const save = button("Write merged value", () => {
    if (editor.value === "") outcome.replaceChildren(failure("Type the merged value first. Nothing was written."));
    else void write(isBinary ? unescaped(editor.value) : toBytes(editor.value));
  });
  save.className = "primary";
  const owner = field ? html("code", {}, abridged(field)) : "this key";
  return html(
    "div",
    {},
    html("p", {}, badge("warning", counted(values.length, "sibling")), " These writes to ", owner, " did not see each other, so all were kept. Keep one, or merge them."),
    html("div", { class: "siblings" }, columns),
    html("label", {}, "Merged value", editor),
    deadlines?.some((deadline) => deadline >= 0) && note("A merged value lasts as long as the longest-lived sibling."),
    isBinary && note("These values are binary. Write a byte as \\xNN, and a backslash as \\\\."),
    html("div", { class: "controls" }, save),
    outcome,
  );
}

/** @param {number} [deadline] */
function expiry(deadline) {
  if (deadline === undefined) return ["KEEPTTL"];
  return deadline < 0 ? [] : ["PXAT", deadline];
}

/** @param {number} deadline */
function lifetime(deadline) {
  return deadline < 0 ? "does not expire" : `expires in ${duration(Math.max(0, deadline - Date.now()) / 1000)}`;
}

/**
 * @param {Uint8Array[]} left
 * @param {Uint8Array[]} right
 */
function areSame(left, right) {
  const isSame = (/** @type {Uint8Array} */ a, /** @type {Uint8Array} */ b) => a.length === b.length && a.every((byte, at) => byte === b[at]);
  return left.length === right.length && left.every((value, index) => isSame(value, right[index]));
}
