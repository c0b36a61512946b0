// Tables of things that can be changed: the search, a menu for each row, and the dialogs behind it.
//
// `h` creates an HTML element, and `put` sets an attribute. `app.unlock` asks once whether changes
// are allowed, `app.ask` shows a dialog, and `app.attempt` makes a change and shows its error.

import { command, h, number, put } from "./dom.js";

/** A table whose last column has the menus. */
export const table = (columns, rows) =>
  h("table", { class: "rows" }, h("thead", {}, h("tr", {}, columns.map((title) => h("th", {}, title)), h("th", { "aria-label": "Actions" }))), rows);

/** An empty row. On a phone, the name of its column stands before each value. */
export const row = (columns, actions) => h("tr", {}, columns.map((title) => h("td", { "data-title": title })), h("td", { class: "actions" }, actions));

/** The field for a search. */
export const searchField = (label, oninput) => h("input", { type: "search", placeholder: label, "aria-label": label, oninput });

/** Whether one of the texts contains what was typed into a search field, in any case. */
export function matches(field, texts) {
  const wanted = field.value.trim().toLowerCase();
  return texts.some((text) => text.toLowerCase().includes(wanted));
}

/**
 * What a table leaves out: of `all` things, the search has found `found`, and `shown` have a row.
 */
export function omitted(things, all, found, shown) {
  if (!all) return `There are no ${things}.`;
  const searched = found < all ? `Found ${number(found)} of ${number(all)} ${things}. ` : "";
  return searched + (shown < found ? `${number(found - shown)} more ${found - shown === 1 ? "is" : "are"} not shown: search for them.` : "");
}

/**
 * A button that opens a menu. `entries()` returns its `[title, run, style]`, or false for one that
 * does not apply. It is called when the menu opens, so that entries do not change under the
 * pointer.
 */
export function menu(name, entries) {
  const list = h("div", { class: "menu", role: "menu", popover: "auto", onbeforetoggle: onBeforeToggle, ontoggle: clearIfClosed, onkeydown: moveFocus });
  const button = h("button", { type: "button", class: "quiet", "aria-label": `Actions for ${name}`, "aria-haspopup": "menu", "aria-expanded": "false", popoverTargetElement: list }, "⋯");

  function onBeforeToggle({ newState }) {
    const isOpen = newState === "open";
    put(button, "aria-expanded", String(isOpen));
    if (!isOpen) return;

    list.replaceChildren(...entries().filter(Boolean).map(menuItem));
    const { top, bottom, right } = button.getBoundingClientRect();
    const isAbove = top > innerHeight / 2;
    Object.assign(list.style, { left: `${scrollX + right}px`, top: `${scrollY + (isAbove ? top : bottom)}px`, translate: isAbove ? "-100% -100%" : "-100% 0" });
  }

  /**
   * Removes the entries only after the menu has closed, because the browser returns the focus only
   * from an entry that still exists.
   */
  function clearIfClosed() {
    if (!list.matches(":popover-open")) list.replaceChildren();
  }

  const menuItem = ([title, run, style = ""], at) =>
    h("button", { type: "button", role: "menuitem", class: style, tabIndex: -1, autofocus: at === 0, onclick: () => (close(), run()) }, title);

  function close() {
    list.hidePopover();
    // If the entry opens a dialog, that returns the focus to this button when it closes.
    button.focus();
  }

  function moveFocus(event) {
    if (event.key === "Tab") return close();

    const all = [...list.children];
    const at = all.indexOf(document.activeElement);
    const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;

    event.preventDefault();
    all.at(next % all.length).focus();
  }

  return h("div", {}, button, list);
}

/**
 * Asks for confirmation and for the fields, and passes the answers to `call`. `line` is the
 * equivalent command, null if there is none, or a function that makes it from the answers. Resolves
 * to whether the change was tried.
 */
export async function change(app, { title, explained, line, fields = [], call, button }) {
  if (!(await app.unlock())) return false;

  const equivalent = h("div", {});
  function showCommand(answers) {
    const text = typeof line === "function" ? line(answers) : line;
    equivalent.replaceChildren(text ? command(text) : "");
  }
  // At first, a field has its first option, or is empty. An option is a text or `[value, text]`.
  showCommand(Object.fromEntries(fields.map(([name, , { options = [""] } = {}]) => [name, [options[0]].flat()[0]])));

  const onchange = ({ target }) => showCommand(Object.fromEntries(new FormData(target.form)));
  const watchedFields = fields.map(([name, label, properties]) => [name, label, properties?.options ? { ...properties, onchange } : properties]);
  const answers = await app.ask(title, [explained, equivalent].filter(Boolean), watchedFields, button);
  if (answers) await app.attempt(() => call(answers));
  return answers !== null;
}
