// Shows a value as it is stored. Formatting changes only white space.
//
// `h` creates an HTML element, `put` sets an attribute, and `bytes` formats a size.

import { bytes, h, put } from "./dom.js";
import { fromBytes, INVISIBLE, isUtf8, visible } from "./text.js";

/** @typedef {(string | HTMLElement)[]} Content */

const BOM = "\ufeff";
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/gs;
/**
 * Indentation grows with the square of the depth. JSON that would get longer than this is not
 * formatted.
 */
const INDENTED_CHARS_MAX = 8 << 20;
/** Captures consecutive invisible characters other than line feeds and tabs. */
const INVISIBLE_RUN = new RegExp(`((?:(?![\\n\\t])${INVISIBLE.source})+)`, "u");
/** Further escapes are not highlighted, because each takes an element. */
const MARKS_MAX = 2000;
/**
 * Bytes of hex or binary data that are shown until the user asks for all, which can take seconds.
 */
const EXCERPT_BYTES = 4096;

/** @type {(text: string) => boolean} */
function isJsonDocument(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

/**
 * Indents a JSON object or array, and returns null for other text. It copies the tokens, because
 * parsing would round numbers, reorder and drop fields, and rewrite escapes.
 * @type {(text: string) => string | null}
 */
export function indented(text) {
  if (!isJsonDocument(text)) return null;

  let result = "";
  let depth = 0;
  const newLine = (level) => `\n${"  ".repeat(level)}`;
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (token === "{" || token === "[") result += token + newLine(++depth);
    else if (token === "}" || token === "]") result += newLine(--depth) + token;
    else if (token === ",") result += token + newLine(depth);
    else result += token === ":" ? ": " : token;

    if (result.length > INDENTED_CHARS_MAX) return null;
  }
  return result;
}

/**
 * Text with invisible characters written out. A highlight tells these escapes from stored
 * backslashes.
 * @type {(text: string) => Content}
 */
export function marked(text) {
  // `split` puts the captured runs at the odd indexes, between the ordinary text.
  const parts = text.split(INVISIBLE_RUN).map((part, at) => (at % 2 ? visible(part.replaceAll("\r", "\\r")) : part));
  const rest = parts.splice(2 * MARKS_MAX).join("");

  const title = "An invisible character, or a byte that is not UTF-8";
  return [...parts.map((part, at) => (at % 2 ? h("mark", { title }, part) : part)), rest];
}

/** @type {(text: string) => boolean} */
const hasOnlyCrlf = (text) => text.includes("\r\n") && !/\r(?!\n)|(?<!\r)\n/.test(text);

/**
 * Prepares a value for a text area, which has only one kind of line break. `stored` converts the
 * edited text back. Returns null if that would change parts that the user has not touched.
 * @type {(value: string) => { text: string, notes: string[], stored: (typed: string) => string } | null}
 */
export function editable(value) {
  const start = value.startsWith(BOM) ? BOM : "";
  const lineEnd = hasOnlyCrlf(value) ? "\r\n" : "\n";
  const text = value.slice(start.length).replaceAll(lineEnd, "\n");
  if (text.includes("\r") || !isUtf8(text)) return null;

  const hidden = text.match(INVISIBLE_RUN)?.[0][0];
  const notes = [
    start && "The value keeps its byte order mark.",
    lineEnd !== "\n" && "Lines are saved with CRLF, as before.",
    hidden && `The value contains invisible characters, such as ${visible(hidden)}. They are kept.`,
  ];
  return { text, notes: notes.filter(Boolean), stored: (typed) => start + typed.replace(/\r?\n/g, lineEnd) };
}

/**
 * The value as text, JSON or hexadecimal numbers. `fields` is the decoded form of a Kubernetes
 * object, which replaces the text view, or null for any other value.
 * @type {(value: Uint8Array, fields: string | null) => HTMLElement}
 */
export function viewer(value, fields) {
  const text = fromBytes(value);
  const json = indented(text);
  const asText = () => marked(hasOnlyCrlf(text) ? text.replaceAll("\r", "") : text);
  const asBinary = () => excerpt(value, (part) => marked(fromBytes(part)));
  const views = fields ? { Kubernetes: () => [fields] } : { Text: isUtf8(text) ? asText : asBinary };
  if (json) views.JSON = () => marked(json);
  views.Hex = () => excerpt(value, (part) => [hexDump(part)]);

  const shown = h("pre", { tabIndex: 0 });
  const tabs = Object.keys(views).map((name) => h("button", { type: "button", class: "quiet", onclick: () => selectView(name) }, name));
  function selectView(name) {
    shown.replaceChildren(...views[name]());
    put(shown, "class", name.toLowerCase());
    for (const tab of tabs) put(tab, "aria-pressed", tab.textContent === name);
  }

  selectView(fields ? "Kubernetes" : json ? "JSON" : isUtf8(text) ? "Text" : "Hex");
  const note = h("span", { class: "soft" }, isUtf8(text) && describeWhiteSpace(text));
  return h("div", { class: "viewer" }, h("div", { class: "tabs" }, tabs, note), shown);
}

/** @type {(text: string) => string} */
function describeWhiteSpace(text) {
  const notes = [
    hasOnlyCrlf(text) && "CRLF",
    text.endsWith("\n") && "ends with a line break",
    /[ \t]$/.test(text) && "ends with white space",
  ];
  return notes.filter(Boolean).join(" · ");
}

/** @type {(value: Uint8Array, view: (part: Uint8Array) => Content) => Content} */
function excerpt(value, view) {
  if (value.length <= EXCERPT_BYTES) return view(value);

  const onclick = ({ target }) => target.parentNode.replaceChildren(...view(value));
  const more = h("button", { type: "button", class: "quiet", onclick }, `Show all ${bytes(value.length)}`);
  return [...view(value.slice(0, EXCERPT_BYTES)), "\n", more];
}

/** @type {(value: Uint8Array) => string} */
function hexDump(value) {
  const rows = [];
  for (let at = 0; at < value.length; at += 16) {
    const row = [...value.slice(at, at + 16)];
    const digits = row.map((one) => one.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((one) => (one >= 32 && one < 127 ? String.fromCharCode(one) : "·")).join("");
    rows.push(`${at.toString(16).padStart(4, "0")}  ${digits.padEnd(48)} ${letters}`);
  }
  return rows.join("\n");
}
