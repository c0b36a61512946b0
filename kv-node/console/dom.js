// Creates and updates elements. Text from the cluster is only ever set as text, never as HTML.

import { withConnection } from "./shell.js";

const SVG = "http://www.w3.org/2000/svg";

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "class") element.setAttribute("class", value);
    else if (name in element && !(element instanceof SVGElement)) element[name] = value;
    else if (value !== null && value !== undefined && value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** An HTML element: `h("button", { class: "quiet", onclick: save }, "Save")`. */
export const h = (tag, properties = {}, ...children) => fill(document.createElement(tag), properties, children);

/** An SVG element. */
export const s = (tag, properties = {}, ...children) => fill(document.createElementNS(SVG, tag), properties, children);

/** The texts and attributes that were set last. Reading them from the page takes much longer. */
const values = new WeakMap();

/** Whether an element had another value, which is replaced. */
function isNew(element, name, value) {
  const known = values.get(element) ?? new Map();
  if (known.get(name) === value) return false;
  values.set(element, known.set(name, value));
  return true;
}

/** Sets the text of an element, if it is another one. Browsers lay out a page again for every change. */
export function say(element, text) {
  if (isNew(element, "", text)) element.textContent = text;
}

/** Sets an attribute, if it has another value; `null` removes it. */
export function put(element, name, value) {
  if (!isNew(element, name, value)) return;
  value === null ? element.removeAttribute(name) : element.setAttribute(name, value);
}

function ignore(event) {
  event.preventDefault();
  event.stopImmediatePropagation();
}

/** Lets a button ignore clicks while its action runs. With `disabled`, it would lose the keyboard's focus. */
export function setBusy(button, isBusy) {
  put(button, "aria-disabled", isBusy ? "true" : null);
  if (isBusy) button.addEventListener("click", ignore, true);
  else button.removeEventListener("click", ignore, true);
}

/** Calls `change`. If that removes, hides or disables the element with the focus, `fallback` gets the focus. */
export function keepFocus(fallback, change) {
  const focused = document.activeElement;
  change();
  if (!focused.isConnected || focused.disabled || focused.closest("[hidden]")) fallback.focus({ preventScroll: true });
}

/** The elements that `keep` has created in each parent, by key. */
const kept = new WeakMap();

/**
 * Keeps one element for each item, in the order of the items: creates new ones, updates all, and removes the rest.
 * `create(item)` returns an element, `update(element, item)` changes it.
 */
export function keep(parent, items, key, create, update) {
  const known = kept.get(parent) ?? new Map();
  kept.set(parent, known);
  const wanted = new Map(items.map((item) => [String(key(item)), item]));
  // First, so that the others stay where they are. An element that is moved loses its focus.
  for (const [name, element] of known) {
    if (!wanted.has(name)) element.remove();
    if (element.parentNode !== parent) known.delete(name);
  }
  let next = parent.firstElementChild;
  for (const [name, item] of wanted) {
    if (!known.has(name)) known.set(name, create(item));
    const element = known.get(name);
    if (element === next) next = next.nextElementSibling;
    else parent.insertBefore(element, next);
    update(element, item);
  }
  // What others have put there.
  while (next) {
    const foreign = next;
    next = next.nextElementSibling;
    foreign.remove();
  }
}

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

/** `12,345`, and `0.5` below 10. */
export const number = (value) => (value < 10 ? tenths : whole).format(value);

/** Groups the digits of counts in a node's message, and leaves ports and IDs as they are. */
export const grouped = (text) => text.replace(/(?<=\b(?:revision|entry|term) )\d{4,}\b|(?<=^| )\d{4,}(?= (?:revisions|entries|keys|MiB)\b)/g, (digits) => number(Number(digits)));

/** `1 key`, `12,345 keys` */
export const keyCount = (count) => `${number(count)} ${count === 1 ? "key" : "keys"}`;

/** A message with a capital letter and a full stop. */
export const sentence = (text) => text[0].toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".");

/** `12 MiB` */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${short.format(value / 1024 ** unit)} ${units[unit]}`;
}

/** `850 µs`, `3.2 ms`, `1.5 s` */
export function duration(us) {
  if (us < 1000) return `${Math.round(us)} µs`;
  if (us < 1e6) return `${short.format(us / 1000)} ms`;
  return `${short.format(us / 1e6)} s`;
}

/** `less than 1 s`, `12 s`, `9 min`, `2 h`, `3 days` */
export function span(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return "less than 1 s";
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3600)} h`;
  return `${number(Math.floor(seconds / 86_400))} days`;
}

/** `12 s ago`, `just now` */
export const ago = (ms) => (ms < 1000 ? "just now" : `${span(ms)} ago`);

/** The page cannot know where the user keeps the certificates. */
const COPY_TITLE = location.protocol === "https:" ? "Copy. Add --cacert, --cert and --key if this cluster needs them." : "Copy";

/** A command that does the same as a button, with a button that copies it. */
export function command(line) {
  const code = h("code", {}, withConnection(line));
  const copy = h("button", { class: "copy", type: "button", title: COPY_TITLE, onclick: copied }, "Copy");
  async function copied() {
    try {
      await navigator.clipboard.writeText(code.textContent);
      say(copy, "Copied");
    } catch {
      // Browsers allow this only with HTTPS or on this machine.
      getSelection().selectAllChildren(code);
      return say(copy, "Press Ctrl+C");
    }
    setTimeout(() => say(copy, "Copy"), 1500);
  }
  return h("span", { class: "command" }, code, copy);
}

/** Changes a command, but not while somebody is selecting it. */
export function setCommand(element, line, user) {
  const selection = getSelection();
  if (selection.isCollapsed || !selection.containsNode(element.firstChild, true)) say(element.firstChild, withConnection(line, user));
}

/** Saves bytes as a file. With this type, browsers neither display them nor add an extension. */
export function saveFile(name, parts) {
  const url = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/** A title with text below it, for a page without data. */
export const empty = (title, text) => h("div", { class: "empty" }, h("p", { class: "empty-title" }, title), h("p", {}, text));

/** `2026-03-01 15:30:00.123 +01:00`: the browser's time, in a form that can be pasted into any command, whatever the language. */
export function clockTime(ms) {
  const minutes = -new Date(ms).getTimezoneOffset();
  const offset = new Date(Math.abs(minutes) * 60_000).toISOString().slice(11, 16);
  const local = new Date(ms + minutes * 60_000).toISOString().slice(0, 23).replace("T", " ");
  return `${local} ${minutes < 0 ? "-" : "+"}${offset}`;
}

/** `15:30:00`, in the browser's time zone. */
export const timeOfDay = (ms) => clockTime(ms).split(/[ .]/)[1];
