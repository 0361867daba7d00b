// Creates elements. All text reaches the page through here, as text nodes with control characters made visible.

import { h, isValidElement } from "../vendor/preact.js";
import { printable } from "./format.js";

/** @param {Child} child @returns {Child} */
function asText(child) {
  if (Array.isArray(child)) return child.map(asText);
  return typeof child === "string" ? printable(child) : child;
}

/**
 * As in `el("a.button.primary", { href }, "Open")`. The attributes are optional, and the default tag is `div`.
 * @param {string} selector
 * @param {ElementAttributes | Child} [first]
 * @param {Child[]} rest
 * @returns {import("preact").VNode<any>}
 */
export function el(selector, first, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = typeof first === "object" && first !== null && !Array.isArray(first) && !isValidElement(first);
  const attributes = { class: classes.join(" ") || undefined, ...(hasAttributes ? first : {}) };
  const children = hasAttributes ? rest : [/** @type {Child} */ (first), ...rest];
  return h(tag || "div", /** @type {{}} */ (attributes), ...children.map(asText));
}
