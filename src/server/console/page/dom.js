// Builds elements. A string always becomes a text node, so data can never become markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean | undefined>} Attributes */
/** @typedef {"good" | "busy" | "warning" | "critical"} Tone */

/** Each tone has its own symbol, so that colour is never the only signal. */
export const SYMBOLS = { good: "✓", busy: "↻", warning: "▲", critical: "✕" };

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {(Child | Child[])[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children.flat()) if (child) element.append(child);
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {(Child | Child[])[]} children
 */
export function html(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {(Child | Child[])[]} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** @param {string} id */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/**
 * Gives `parent` these children while keeping the nodes that it already has, and with them the keyboard focus, the
 * selection and the scroll position. Event listeners are not copied.
 * @param {Element} parent
 * @param {Node[]} children
 */
export function update(parent, children) {
  children.forEach((wanted, index) => {
    const old = parent.childNodes[index];
    if (!old) {
      parent.append(wanted);
    } else if (old instanceof Element && wanted instanceof Element && old.tagName === wanted.tagName) {
      for (const name of old.getAttributeNames()) if (!wanted.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of wanted.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      update(old, [...wanted.childNodes]);
    } else if (!old.isEqualNode(wanted)) {
      old.replaceWith(wanted);
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
}

/**
 * @param {string} title
 * @param {(Child | Child[])[]} children
 */
export function card(title, ...children) {
  return html("section", { class: "card" }, html("h2", {}, title), ...children);
}

/** @param {Child[]} children */
export function note(...children) {
  return html("p", { class: "note" }, children);
}

/** @param {unknown} error */
export function failure(error) {
  return html("p", { class: "error", role: "alert" }, `${SYMBOLS.critical} ${messageOf(error)}`);
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/**
 * @param {Tone} tone
 * @param {string} text
 */
export function badge(tone, text) {
  return html("span", { class: `badge ${tone}` }, `${SYMBOLS[tone]} ${text}`);
}

/**
 * @param {string} text
 * @param {() => void} action
 */
export function button(text, action) {
  const element = html("button", { type: "button" }, text);
  element.addEventListener("click", () => element.ariaDisabled !== "true" && action());
  return element;
}

/**
 * A table without the columns that are empty in every row.
 * @param {string} label
 * @param {string[]} headings
 * @param {(Child | Child[])[][]} rows
 */
export function table(label, headings, rows) {
  const columns = [...headings.keys()].filter((column) => rows.some((row) => row[column]));
  const head = html("tr", {}, columns.map((column) => html("th", { scope: "col" }, headings[column])));
  const body = rows.map((row) => html("tr", {}, columns.map((at) => html("td", { "data-label": headings[at] }, row[at]))));
  const element = html("table", { class: columns.length > 2 && "wide" }, html("thead", {}, head), html("tbody", {}, body));
  return html("div", { class: "scroll", role: "region", "aria-label": label, tabindex: 0 }, element);
}
