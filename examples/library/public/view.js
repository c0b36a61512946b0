// Draws the page from its state. Titles and names are always set as text, never as HTML.

import { names, serverTime } from "./api.js";

/** The most books that the service lists. */
const LIST_MAX = 1000;
/** Number of overdue loans that are shown. */
export const OVERDUE_SHOWN_MAX = 20;
const DAY_MS = 86_400_000;

export const find = (selector) => document.querySelector(selector);
const cloneTemplate = (template) => find(template).content.firstElementChild.cloneNode(true);
export const formatCount = (count, one, many = `${one}s`) => `${count.toLocaleString("en")} ${count === 1 ? one : many}`;

/**
 * Wraps a user's text in Unicode isolate marks, so that right-to-left text cannot reorder the
 * sentence around it.
 */
export const bidiIsolate = (text) => `\u2068${text}\u2069`;
export const titleOf = (loan) => names.books.get(loan.book_id)?.text ?? "A book";

/** Sets a text only if it differs, because screen readers read it again whenever it is set. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Keeps one row for each item, in their order. Rows stay in place, because one that is replaced or
 * moved loses the focus.
 */
function syncRows(list, items, idOf, template, update) {
  const wantedIds = new Set(items.map(idOf));
  const rows = new Map([...list.children].map((row) => [row.dataset.id, row]));
  for (const [id, row] of rows) {
    if (wantedIds.has(id)) continue;
    // Keep the keyboard focus nearby. Removing the row would reset it to the start of the page.
    if (row.contains(document.activeElement)) list.closest("section").focus({ preventScroll: true });
    row.remove();
  }

  // `next` is the row that currently stands where the next item belongs.
  let next = list.firstElementChild;
  for (const item of items) {
    const row = rows.get(idOf(item)) ?? cloneTemplate(template);
    row.dataset.id = idOf(item);
    if (row === next) next = next.nextElementSibling;
    else list.insertBefore(row, next);
    update(row, item);
  }
}

const dateFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const relativeFormat = new Intl.RelativeTimeFormat("en", { numeric: "auto" });
const midnight = (time) => new Date(time).setHours(0, 0, 0, 0);

export const formatDueDate = (loan) => dateFormat.format(new Date(loan.due_at)).replaceAll(" ", "\u00a0");

/** `Due in 14 days, 9 Jan 2027`, or `Overdue since 25 Dec 2026` */
function describeDueDate(loan) {
  if (loan.overdue) return `Overdue since ${formatDueDate(loan)}`;
  // Rounded, because a day on which the clocks change has 23 or 25 hours.
  const days = Math.round((midnight(loan.due_at) - midnight(serverTime)) / DAY_MS);
  return `Due ${relativeFormat.format(days, "day")}, ${formatDueDate(loan)}`;
}

/** Hashes a text to a hue from 0 to 359, so that the same book always has the same colour. */
const hue = (text) => [...text].reduce((sum, char) => (sum * 31 + char.codePointAt(0)) % 360, 0);

/** `loan` is the current user's loan of this book, if there is one. */
function drawBook(row, book, loan) {
  const [cover, statusLabel, button] = [".cover", ".state", ".lend"].map((part) => row.querySelector(part));
  cover.style.setProperty("--hue", hue(book.title));
  // The cover shows the first letter or digit of the title, after any leading article.
  cover.dataset.initial = book.title.replace(/^(the|an?) /i, "").match(/[\p{L}\p{N}]/u)?.[0] ?? "";
  setText(row.querySelector("h3 bdi"), book.title);
  setText(row.querySelector(".author bdi"), book.author);

  const availability = book.available ? `${book.available} of ${book.copies} available` : "No copy available";
  if (loan) setText(statusLabel, loan.overdue ? "Your copy is overdue" : `Yours until ${formatDueDate(loan)}`);
  else setText(statusLabel, availability);
  statusLabel.className = `state ${loan?.overdue ? "bad" : loan ? "good" : ""}`;

  setText(button, loan ? "Return" : "Borrow");
  button.classList.toggle("quiet", Boolean(loan));
  button.ariaLabel = `${button.textContent} ${book.title}`;
  // Unlike a disabled button, this one keeps the focus when somebody else takes the last copy.
  button.ariaDisabled = String(!loan && !book.available);
  row.querySelector(".edit").ariaLabel = `Edit ${book.title}`;
}

function drawBooks({ books, searchText, shownCount, loans }) {
  syncRows(find(".books"), books?.slice(0, shownCount) ?? [], (book) => book.book_id, "#book", (row, book) => {
    const ownLoan = loans?.find((loan) => loan.book_id === book.book_id);
    drawBook(row, book, ownLoan);
  });

  const count = books?.length ?? 0;
  const total = searchText ? formatCount(count, "match", "matches") : formatCount(count, "book");
  const countText = count < LIST_MAX ? total : `The first ${total}: search to find the others`;
  setText(find("#count"), books ? countText : "");
  find("#more").hidden = count <= shownCount;

  find("#no-books").hidden = count > 0;
  find("#show-all").hidden = !searchText;
  const emptyListText = searchText ? `No book matches “${bidiIsolate(searchText)}”.` : "There are no books yet. Add the first one.";
  setText(find("#no-books p"), books ? emptyListText : "The books have not been loaded yet.");
}

/** Draws a list of loans, with `note` as a line of text below it. */
function drawLoans(section, loans, note, { belongToSelectedUser }) {
  syncRows(section.querySelector("ul"), loans, (loan) => loan.loan_id, "#loan", (row, loan) => {
    const [statusLabel, renewButton, returnButton] = [".state", ".renew", ".return"].map((part) => row.querySelector(part));
    setText(row.querySelector(".title bdi"), titleOf(loan));
    setText(row.querySelector(".name"), belongToSelectedUser ? "" : (names.users.get(loan.user_id)?.text ?? "A user"));
    setText(statusLabel, describeDueDate(loan));
    statusLabel.className = `state ${loan.overdue ? "bad" : ""}`;
    row.querySelector(".actions").hidden = !belongToSelectedUser;
    setText(renewButton, loan.renewed ? "Renewed" : "Renew");
    renewButton.ariaLabel = `${renewButton.textContent} ${titleOf(loan)}`;
    renewButton.ariaDisabled = String(Boolean(loan.renewed));
    returnButton.ariaLabel = `Return ${titleOf(loan)}`;
  });
  setText(section.lastElementChild, note);
}

function loansNote({ users, user, loans }) {
  if (users?.length === 0) return "Add a user to borrow books.";
  if (!user || !loans) return "The loans have not been loaded yet.";
  return loans.length ? "" : "You have no books at the moment.";
}

function drawUsers({ users, user }) {
  const select = find("#user");
  const options = (users ?? []).map(({ name, user_id }) => [name, user_id]).sort(([a], [b]) => a.localeCompare(b));
  // Replacing the options closes the list while somebody is choosing, so only a change does it.
  const shownOptions = [...select.options].map((option) => [option.textContent, option.value]);
  if (JSON.stringify(options) !== JSON.stringify(shownOptions)) select.replaceChildren(...options.map(([name, id]) => new Option(name, id)));
  if (select.value !== user) select.value = user;
  select.hidden = find("#user-label").hidden = !select.length;
  find("#change-user").hidden = !select.value;
}

/** Hides the buttons that a visitor cannot use. The services check the login in any case. */
function drawLogin({ login }) {
  document.body.classList.toggle("visitor", login?.may_change === false);
  find("#account").hidden = !login?.required;
  setText(find("#account button"), login?.may_change ? "Log out" : "Log in");
}

export function draw(state) {
  drawLogin(state);
  drawUsers(state);
  drawBooks(state);
  drawLoans(find("#own"), state.loans ?? [], loansNote(state), { belongToSelectedUser: true });

  const overdue = state.overdue ?? [];
  const hiddenCount = overdue.length - OVERDUE_SHOWN_MAX;
  drawLoans(find("#overdue"), overdue.slice(0, OVERDUE_SHOWN_MAX), hiddenCount > 0 ? `and ${formatCount(hiddenCount, "more loan")}` : "", { belongToSelectedUser: false });
  find("#overdue").hidden = !overdue.length;

  const problems = [...new Set(state.loadErrors.values())].join(" ");
  setText(find("#problems"), problems && `${problems} This page may be out of date. Retrying.`);
}

/** Shows the result of an action, replacing the last one. `kind` is `good`, `warn` or `bad`. */
export function showOutcome(text, kind) {
  const outcome = cloneTemplate("#outcome");
  outcome.className = kind;
  outcome.firstChild.textContent = text;
  const dismissButton = outcome.lastChild;
  dismissButton.onclick = () => {
    outcome.remove();
    find("#catalogue").focus({ preventScroll: true });
  };
  find("#message").replaceChildren(outcome);
}
