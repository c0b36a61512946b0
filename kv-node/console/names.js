// Finds the keys whose names contain a text. The store can only search by prefix, so the page reads
// the names in key order, and filters them itself.

import { readableKeys } from "./access.js";
import { encodeBytes } from "./api.js";
import { h as htmlElement, keyCount as formatKeyCount, number as formatNumber } from "./dom.js";
import { oneTabStop } from "./focus.js";
import { loader } from "./history.js";
import { fromBytes, visible } from "./text.js";

/** The search waits for the user after this many further names, or this many further matches. */
const NAMES_PER_STEP = 50_000;
const MATCHES_PER_STEP = 200;

/**
 * The keys in `folder` and its subfolders whose names contain `text`, in any case. `choose(key)`
 * shows one, and `signal` ends the search.
 * @type {(folder: string, text: string, choose: (key: Uint8Array) => void, signal: AbortSignal) => HTMLElement}
 */
export function matchingNames(folder, text, choose, signal) {
  const list = oneTabStop(htmlElement("ul", { class: "tree", "aria-label": "Matching keys" }));
  const lowerCaseText = text.toLowerCase();
  let searchedCount = 0;
  let lastKey = null;

  async function searchFurther() {
    const searchedMax = searchedCount + NAMES_PER_STEP;
    const matchesMax = list.childElementCount + MATCHES_PER_STEP;
    for await (const key of readableKeys(folder, lastKey)) {
      signal.throwIfAborted();
      if (searchedCount === searchedMax || list.childElementCount === matchesMax) return [summary("the first "), true];

      const name = fromBytes(key).slice(folder.length);
      if (name.toLowerCase().includes(lowerCaseText)) list.append(row(key, name));
      searchedCount++;
      lastKey = key;
    }
    return [summary(""), false];
  }

  const row = (key, name) => htmlElement("li", {}, htmlElement("button", { type: "button", "data-key": encodeBytes(key), onclick: () => choose(key) }, visible(name)));
  const summary = (extent) => `Found ${formatNumber(list.childElementCount)} in ${extent}${formatKeyCount(searchedCount)}.`;

  const { press, elements } = loader("Search further", searchFurther);
  press();
  return htmlElement("section", { class: "names" }, htmlElement("h3", { class: "exact" }, `Names that contain ${visible(text)}`), list, elements);
}
