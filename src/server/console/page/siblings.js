// Shows siblings side by side, and replaces them with one value.

import { abridged, boundary, escaped, printable, readable, toBytes, unescaped } from "./bytes.js";
import { run } from "./client.js";
import { badge, button, failure, html, messageOf, note } from "./dom.js";
import { counted, size } from "./format.js";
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
 * @param {import("./key.js").OpenKey} key
 * @param {Uint8Array | null} field The field or member that has the siblings, or null for a string.
 * @param {Uint8Array} context It covers exactly these values, so a sibling that is written meanwhile survives.
 * @param {Uint8Array[]} values
 */
export function resolver(key, field, context, values) {
  const outcome = html("div");
  let isWriting = false;

  /** @param {Uint8Array} value */
  async function write(value) {
    // A second write with the same context would become a new sibling.
    if (isWriting) return;
    isWriting = true;
    const options = field ? ["FIELD", field, value, "CONTEXT", context] : [value, "CONTEXT", context, "KEEPTTL"];
    try {
      await run([["DYN.SET", key.name, ...options]], key.database);
      key.reload(`Replaced ${counted(values.length, "sibling")} with one value.`);
    } catch (error) {
      const advice = error instanceof ReplyError ? "" : " Reload the key to see whether the write took effect.";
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
      html("span", { class: "note" }, ` ${size(value.length)}`),
      bytesOf(value),
      html("div", { class: "controls" }, button("Keep only this", () => write(value)), button("Copy to editor", () => copy(value))),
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
    isBinary && note("These values are binary. Write a byte as \\xNN, and a backslash as \\\\."),
    html("div", { class: "controls" }, save),
    outcome,
  );
}
