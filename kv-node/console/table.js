// Tables of editable items: the search, a menu for each row, and the dialogs that the menus open.
//
// `app.unlock` asks once whether changes are allowed, `app.ask` shows a dialog, and `app.attempt`
// makes a change and shows its error.

import {
  command as copyableCommand,
  h as htmlElement,
  number as formatNumber,
  put as setAttribute,
} from "./dom.js";

/** A table whose last column has the menus. */
export const table = (columns, rows) =>
  htmlElement("table", { class: "rows" }, htmlElement("thead", {}, htmlElement("tr", {}, columns.map((title) => htmlElement("th", {}, title)), htmlElement("th", {}, htmlElement("span", { class: "spoken" }, "Actions")))), rows);

/** An empty row. On a phone, the name of its column stands before each value. */
export const row = (columns, actions) => htmlElement("tr", {}, columns.map((title) => htmlElement("td", { "data-title": title })), htmlElement("td", { class: "actions" }, actions));

/** The field for a search. */
export const searchField = (label, oninput) => htmlElement("input", { type: "search", placeholder: label, "aria-label": label, oninput });

/** Whether one of the texts contains what was typed into a search field, in any case. */
export function matches(field, texts) {
  const searchText = field.value.trim().toLowerCase();
  return texts.some((text) => text.toLowerCase().includes(searchText));
}

/** Describes the items that a table does not show, because of the search or the row limit. */
export function omitted(pluralNoun, totalCount, matchCount, shownCount) {
  if (!totalCount) return `There are no ${pluralNoun}.`;
  const searchSummary = matchCount < totalCount ? `Found ${formatNumber(matchCount)} of ${formatNumber(totalCount)} ${pluralNoun}. ` : "";
  const hiddenCount = matchCount - shownCount;
  return searchSummary + (hiddenCount > 0 ? `${formatNumber(hiddenCount)} more ${hiddenCount === 1 ? "is" : "are"} not shown: search for them.` : "");
}

/**
 * A button that opens a menu. `entries()` returns its `[title, run, style]`, or false for one that
 * does not apply. It is called when the menu opens, so that entries do not change under the
 * pointer.
 */
export function menu(name, entries) {
  const list = htmlElement("div", { class: "menu", role: "menu", popover: "auto", onbeforetoggle: onBeforeToggle, ontoggle: clearIfClosed, onkeydown: moveFocus });
  const button = htmlElement("button", { type: "button", class: "quiet", "aria-label": `Actions for ${name}`, "aria-haspopup": "menu", "aria-expanded": "false", popoverTargetElement: list }, "⋯");

  function onBeforeToggle({ newState }) {
    const isOpen = newState === "open";
    setAttribute(button, "aria-expanded", String(isOpen));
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

  const menuItem = ([title, run, style = ""], index) =>
    htmlElement("button", { type: "button", role: "menuitem", class: style, tabIndex: -1, autofocus: index === 0, onclick: () => (close(), run()) }, title);

  function close() {
    list.hidePopover();
    // If the entry opens a dialog, that returns the focus to this button when it closes.
    button.focus();
  }

  function moveFocus(event) {
    if (event.key === "Tab") return close();

    const items = [...list.children];
    const index = items.indexOf(document.activeElement);
    const nextIndex = { ArrowDown: index + 1, ArrowUp: index - 1, Home: 0, End: -1 }[event.key];
    if (nextIndex === undefined) return;

    event.preventDefault();
    items.at(nextIndex % items.length).focus();
  }

  return htmlElement("div", {}, button, list);
}

/**
 * Asks for confirmation and for the fields, and passes the answers to `call`. `line` is the
 * equivalent command, null if there is none, or a function that makes it from the answers. Resolves
 * to whether the change was tried.
 */
export async function change(app, { title, explained: explanation, line: commandLine, fields = [], call: applyChange, button: buttonLabel }) {
  if (!(await app.unlock())) return false;

  const commandBox = htmlElement("div", {});
  function showCommand(answers) {
    const text = typeof commandLine === "function" ? commandLine(answers) : commandLine;
    commandBox.replaceChildren(text ? copyableCommand(text) : "");
  }
  // At first, a field has its first option, or is empty. An option is a text or `[value, text]`.
  const optionValue = (option) => (Array.isArray(option) ? option[0] : option);
  const initialAnswers = fields.map(([name, _label, { options = [""] } = {}]) => [name, optionValue(options[0])]);
  showCommand(Object.fromEntries(initialAnswers));

  const onchange = ({ target }) => showCommand(Object.fromEntries(new FormData(target.form)));
  const watchedFields = fields.map(([name, label, properties]) => [name, label, properties?.options ? { ...properties, onchange } : properties]);
  const answers = await app.ask(title, [explanation, commandBox].filter(Boolean), watchedFields, buttonLabel);
  if (answers) await app.attempt(() => applyChange(answers));
  return answers !== null;
}
