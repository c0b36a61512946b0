// Ranked lists of names, each with a figure and a bar.

import { link } from "./address.js";
import { h as htmlElement, keep as syncChildren, say as setText } from "./dom.js";
import { visible } from "./text.js";

/**
 * `weight` sets the length of the bar relative to the other entries, unless `percent` is given.
 * @typedef {{ name: string, weight: number, figure: string, percent?: number }} Entry
 */

/** @type {(prefix: string) => HTMLElement} */
export const keyLink = (prefix) => htmlElement("a", { href: link(prefix) }, visible(prefix) || "all keys");

/**
 * Fills a list with entries. `createLabel` makes the element for a name.
 * @type {(list: HTMLElement, entries: Entry[], createLabel: (name: string) => HTMLElement) => void}
 */
export function ranking(list, entries, createLabel) {
  const top = Math.max(1, ...entries.map(({ weight }) => weight));
  const create = ({ name }) => htmlElement("li", {}, createLabel(name), htmlElement("span"), htmlElement("i"));
  syncChildren(list, entries, ({ name }) => name, create, (element, { weight, figure, percent }) => {
    setText(element.children[1], figure);
    element.lastChild.style.width = `${percent ?? (weight / top) * 100}%`;
    element.classList.toggle("gauge", percent !== undefined);
  });
}
