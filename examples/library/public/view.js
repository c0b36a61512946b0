// Draws the page from what is known. Titles and names are only ever set as text.

import { names, serverTime } from "./api.js";

/** The most books that the service lists. */
const LIST_MAX = 1000;
/** Number of overdue loans that are shown. */
export const OVERDUE_MAX = 20;
const DAY_MS = 86_400_000;

export const find = (selector) => document.querySelector(selector);
const cloneTemplate = (template) => find(template).content.firstElementChild.cloneNode(true);
export const formatCount = (count, one, many = `${one}s`) => `${count.toLocaleString("en")} ${count === 1 ? one : many}`;

/**
 * A user's text within a sentence, whose order it cannot change even if it is written from right to
 * left.
 */
export const bidiIsolate = (text) => `\u2068${text}\u2069`;
export const titleOf = (loan) => names.books.get(loan.book_id) ?? "A book";

/** Sets a text only if it differs, because screen readers read it again whenever it is set. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Keeps one row for each item, in their order. Rows stay in place, because one that is replaced or
 * moved loses the focus.
 */
function syncRows(list, items, idOf, template, update) {
  const wanted = new Set(items.map(idOf));
  const rows = new Map([...list.children].map((row) => [row.dataset.id, row]));
  for (const [id, row] of rows) {
    if (wanted.has(id)) continue;
    // Keep the keyboard focus nearby. Removing the row would reset it to the start of the page.
    if (row.contains(document.activeElement)) list.closest("section").focus({ preventScroll: true });
    row.remove();
  }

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

export const dueDate = (loan) => dateFormat.format(new Date(loan.due_at)).replaceAll(" ", "\u00a0");

/** `Due in 14 days, 9 Jan 2027`, or `Overdue since 25 Dec 2026` */
function describeDueDate(loan) {
  if (loan.overdue) return `Overdue since ${dueDate(loan)}`;
  // Rounded, because a day on which the clocks change has 23 or 25 hours.
  const days = Math.round((midnight(loan.due_at) - midnight(serverTime)) / DAY_MS);
  return `Due ${relativeFormat.format(days, "day")}, ${dueDate(loan)}`;
}

/** The same book always has the same colour. */
const hue = (text) => [...text].reduce((sum, char) => (sum * 31 + char.codePointAt(0)) % 360, 0);

/** `loan` is the current user's loan of this book, if there is one. */
function drawBook(row, book, loan) {
  const [cover, state, button] = [".cover", ".state", "button"].map((part) => row.querySelector(part));
  cover.style.setProperty("--hue", hue(book.title));
  cover.dataset.initial = book.title.replace(/^(the|an?) /i, "").match(/[\p{L}\p{N}]/u)?.[0] ?? "";
  setText(row.querySelector("h3 bdi"), book.title);
  setText(row.querySelector(".author bdi"), book.author);

  const shelf = book.available ? `${book.available} of ${book.copies} available` : "No copy available";
  setText(state, !loan ? shelf : loan.overdue ? "Your copy is overdue" : `Yours until ${dueDate(loan)}`);
  state.className = `state ${loan?.overdue ? "bad" : loan ? "good" : ""}`;

  setText(button, loan ? "Return" : "Borrow");
  button.className = loan ? "quiet" : "";
  button.ariaLabel = `${button.textContent} ${book.title}`;
  // Unlike a disabled button, this one keeps the focus when somebody else takes the last copy.
  button.ariaDisabled = String(!loan && !book.available);
}

function drawBooks({ books, searched, shown, loans }) {
  syncRows(find(".books"), books?.slice(0, shown) ?? [], (book) => book.book_id, "#book", (row, book) => {
    const ownLoan = loans?.find((loan) => loan.book_id === book.book_id);
    drawBook(row, book, ownLoan);
  });

  const count = books?.length ?? 0;
  const total = searched ? formatCount(count, "match", "matches") : formatCount(count, "book");
  setText(find("#count"), !books ? "" : count < LIST_MAX ? total : `The first ${total}: search to find the others`);
  find("#more").hidden = count <= shown;

  find("#no-books").hidden = count > 0;
  find("#show-all").hidden = !searched;
  const none = searched ? `No book matches “${bidiIsolate(searched)}”.` : "There are no books yet. Add the first one.";
  setText(find("#no-books p"), books ? none : "The books have not been loaded yet.");
}

function drawLoans(section, loans, note, { isOwn }) {
  syncRows(section.querySelector("ul"), loans, (loan) => loan.loan_id, "#loan", (row, loan) => {
    const [state, button] = [".state", "button"].map((part) => row.querySelector(part));
    setText(row.querySelector(".title bdi"), titleOf(loan));
    setText(row.querySelector(".name"), isOwn ? "" : (names.users.get(loan.user_id) ?? "A user"));
    setText(state, describeDueDate(loan));
    state.className = `state ${loan.overdue ? "bad" : ""}`;
    button.hidden = !isOwn;
    button.ariaLabel = `Return ${titleOf(loan)}`;
  });
  setText(section.lastElementChild, note);
}

function loansNote({ users, user, loans }) {
  if (users?.length === 0) return "Add a user to borrow books.";
  if (!user || !loans) return "The loans have not been loaded yet.";
  return loans.length ? "" : "You have no books at the moment.";
}

function drawUsers({ user }) {
  const select = find("#user");
  // Users are never removed. Replacing the options would close the list while somebody is choosing.
  if (select.length !== names.users.size) {
    const sorted = [...names.users].sort(([, a], [, b]) => a.localeCompare(b));
    select.replaceChildren(...sorted.map(([id, name]) => new Option(name, id)));
  }
  if (select.value !== user) select.value = user;
  select.hidden = find("#user-label").hidden = !select.length;
}

export function draw(state) {
  drawUsers(state);
  drawBooks(state);
  drawLoans(find("#own"), state.loans ?? [], loansNote(state), { isOwn: true });

  const overdue = state.overdue ?? [];
  const rest = overdue.length - OVERDUE_MAX;
  drawLoans(find("#overdue"), overdue.slice(0, OVERDUE_MAX), rest > 0 ? `and ${formatCount(rest, "more loan")}` : "", { isOwn: false });
  find("#overdue").hidden = !overdue.length;

  const problems = [...new Set(state.problems.values())].join(" ");
  setText(find("#problems"), problems && `${problems} This page may be out of date. Retrying.`);
}

/** Says how an action ended, until the next one. `kind` is `good`, `warn` or `bad`. */
export function showOutcome(text, kind) {
  const outcome = cloneTemplate("#outcome");
  outcome.className = kind;
  outcome.firstChild.textContent = text;
  outcome.lastChild.onclick = () => {
    outcome.remove();
    find("#catalogue").focus({ preventScroll: true });
  };
  find("#message").replaceChildren(outcome);
}
