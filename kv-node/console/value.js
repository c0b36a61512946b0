// Shows a value as it is stored. Formatting changes only white space.

import { bytes as formatBytes, h as htmlElement, put as setAttribute, saveFile } from "./dom.js";
import { fromBytes, INVISIBLE, isUtf8, visible } from "./text.js";

/** @typedef {(string | HTMLElement)[]} Content */
/** @typedef {{ data: string | Uint8Array, render: (part: string | Uint8Array) => Content }} View */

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
const HIGHLIGHTS_MAX = 2000;
/**
 * How much of binary data and of text is shown until the user asks for all. A browser takes seconds
 * to lay out a megabyte.
 */
const EXCERPT_BYTES = 4096;
const EXCERPT_CHARS = 65_536;
const HEX_ROW_BYTES = 16;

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
  const isInvisibleRun = (index) => index % 2 === 1;
  const parts = text.split(INVISIBLE_RUN).map((part, index) => (isInvisibleRun(index) ? visible(part.replaceAll("\r", "\\r")) : part));
  const unhighlightedRest = parts.splice(2 * HIGHLIGHTS_MAX).join("");

  const title = "An invisible character, or a byte that is not UTF-8";
  return [...parts.map((part, index) => (isInvisibleRun(index) ? htmlElement("mark", { title }, part) : part)), unhighlightedRest];
}

/** @type {(text: string) => boolean} */
const hasOnlyCrlf = (text) => text.includes("\r\n") && !/\r(?!\n)|(?<!\r)\n/.test(text);

/**
 * Prepares a value for a text area, which has only one kind of line break. `stored` converts the
 * edited text back. Returns null if that would change parts that the user has not touched.
 * @type {(value: string) => { text: string, notes: string[], stored: (typed: string) => string } | null}
 */
export function editable(value) {
  const leadingBom = value.startsWith(BOM) ? BOM : "";
  const lineEnd = hasOnlyCrlf(value) ? "\r\n" : "\n";
  const text = value.slice(leadingBom.length).replaceAll(lineEnd, "\n");
  if (text.includes("\r") || !isUtf8(text)) return null;

  const firstInvisibleChar = text.match(INVISIBLE_RUN)?.[0][0];
  const notes = [
    leadingBom && "The value keeps its byte order mark.",
    lineEnd !== "\n" && "Lines are saved with CRLF, as before.",
    firstInvisibleChar && `The value contains invisible characters, such as ${visible(firstInvisibleChar)}. They are kept.`,
  ];
  return { text, notes: notes.filter(Boolean), stored: (typed) => leadingBom + typed.replace(/\r?\n/g, lineEnd) };
}

/**
 * Shows the value of a key as text, JSON or hexadecimal numbers. `kubernetesText` is the decoded
 * form of a Kubernetes object, which replaces the text view, or null for any other value.
 * @type {(key: Uint8Array, value: Uint8Array, kubernetesText: string | null) => HTMLElement}
 */
export function viewer(key, value, kubernetesText) {
  // A byte that is not UTF-8 becomes a lone surrogate in `text`, which `isUtf8` detects.
  const text = fromBytes(value);
  const views = viewsOf(value, text, kubernetesText);

  const contentBox = htmlElement("pre", { tabIndex: 0 });
  const showAllButton = htmlElement("button", { type: "button", class: "quiet small" }, `Show all ${formatBytes(value.length)}`);
  const excerptNote = htmlElement("p", { class: "soft excerpt" }, "Only the beginning is shown. ", showAllButton);
  const tabs = Object.keys(views).map((name) => htmlElement("button", { type: "button", class: "quiet", onclick: () => selectView(name) }, name));

  function selectView(name) {
    const view = views[name];
    showPart(view, excerptOf(view.data));
    showAllButton.onclick = () => (showPart(view, view.data), contentBox.focus());
    setAttribute(contentBox, "class", name.toLowerCase());
    for (const tab of tabs) setAttribute(tab, "aria-pressed", tab.textContent === name);
  }

  function showPart({ data, render }, part) {
    contentBox.replaceChildren(...render(part));
    excerptNote.hidden = part.length === data.length;
  }

  selectView(kubernetesText ? "Kubernetes" : views.JSON ? "JSON" : isUtf8(text) ? "Text" : "Hex");
  const note = htmlElement("span", { class: "soft" }, isUtf8(text) && describeWhiteSpace(text));
  const downloadButton = htmlElement("button", { type: "button", class: "quiet", onclick: () => saveFile(fileNameOf(key), [value]) }, "Download");
  return htmlElement("div", { class: "viewer" }, htmlElement("div", { class: "tabs" }, tabs, note, downloadButton), contentBox, excerptNote);
}

/**
 * The last part of a key. Invisible characters could disguise the file's extension. Browsers
 * replace whatever else a file name cannot contain.
 * @type {(key: Uint8Array) => string}
 */
const fileNameOf = (key) => fromBytes(key).split("/").at(-1).replace(INVISIBLE, "_") || "value";

/**
 * @type {(value: Uint8Array, text: string, kubernetesText: string | null) => Record<string, View>}
 */
function viewsOf(value, text, kubernetesText) {
  const views = {};
  if (kubernetesText) views.Kubernetes = { data: kubernetesText, render: (part) => [part] };
  else if (isUtf8(text)) views.Text = { data: hasOnlyCrlf(text) ? text.replaceAll("\r", "") : text, render: marked };
  else views.Text = { data: value, render: (part) => marked(fromBytes(part)) };

  const json = indented(text);
  if (json) views.JSON = { data: json, render: marked };
  views.Hex = { data: value, render: (part) => [hexDump(part)] };
  return views;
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

/** @type {(data: string | Uint8Array) => string | Uint8Array} */
function excerptOf(data) {
  if (typeof data !== "string") return data.slice(0, EXCERPT_BYTES);

  // Half of a surrogate pair would be shown as an escape that the value does not contain.
  const splitsPair = data.codePointAt(EXCERPT_CHARS - 1) > 0xffff;
  return data.slice(0, splitsPair ? EXCERPT_CHARS - 1 : EXCERPT_CHARS);
}

/** @type {(value: Uint8Array) => string} */
function hexDump(value) {
  const isPrintableAscii = (byte) => byte >= 32 && byte < 127;
  const rows = [];
  for (let offset = 0; offset < value.length; offset += HEX_ROW_BYTES) {
    const row = [...value.slice(offset, offset + HEX_ROW_BYTES)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((byte) => (isPrintableAscii(byte) ? String.fromCharCode(byte) : "·")).join("");
    rows.push(`${offset.toString(16).padStart(4, "0")}  ${digits.padEnd(3 * HEX_ROW_BYTES)} ${letters}`);
  }
  return rows.join("\n");
}
