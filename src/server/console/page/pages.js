// Shows something large one page at a time.

import { button, failure, html } from "./dom.js";

/**
 * @template Cursor
 * @typedef {object} Page
 * @property {Node} content
 * @property {Cursor | null} next Where the next page starts, or null if this is the last.
 */

/**
 * Loads the first page, and returns it with buttons that load the others.
 * @template Cursor
 * @param {Cursor} first
 * @param {(cursor: Cursor) => Page<Cursor> | Promise<Page<Cursor>>} load
 */
export function paged(first, load) {
  /** The cursors of the pages up to the current one, and of the next if there is one. */
  const cursors = [first];
  let [current, isLoading] = [0, false];
  const [content, position] = [html("div", {}, "Loading…"), html("span", { class: "note", role: "status" })];
  const [previous, next] = [button("Previous", () => show(current - 1)), button("Next", () => show(current + 1))];
  const controls = html("div", { class: "controls", hidden: true }, previous, next, position);

  /** @param {number} index */
  async function show(index) {
    if (isLoading) return;
    isLoading = true;
    cursors.length = index + 1;
    try {
      const page = await load(cursors[index]);
      content.replaceChildren(page.content);
      if (page.next !== null) cursors.push(page.next);
    } catch (error) {
      content.replaceChildren(failure(error));
    }
    [current, isLoading] = [index, false];
    position.textContent = `Page ${index + 1}`;
    controls.hidden = cursors.length === 1;
    // A disabled button would lose the keyboard focus.
    previous.ariaDisabled = String(index === 0);
    next.ariaDisabled = String(cursors.length === index + 1);
  }

  void show(0);
  return html("div", {}, content, controls);
}
