// The state of the page, how it is loaded, and the handlers for the actions of the user.

import { fetchMissingNames, names, cacheNames, RequestError, send } from "./api.js";
import { formatCount, draw, formatDueDate, find, bidiIsolate, OVERDUE_SHOWN_MAX, showOutcome, titleOf } from "./view.js";

/** Interval at which the page loads what others have changed. */
const REFRESH_MS = 4000;
/** Pause after a keystroke before the search is sent. */
const SEARCH_DELAY_MS = 150;
/** Number of books that are shown at a time. */
const PAGE_SIZE = 60;
/** The longest title or author that the service accepts. */
const CHARS_MAX = 200;

const searchInput = find("#search").elements.q;
const urlParams = new URLSearchParams(location.search);
searchInput.value = urlParams.get("q") ?? "";

/** A list is null until it has been loaded. */
const state = {
  /** The ID of the selected user. */
  user: urlParams.get("user") ?? "",
  users: null,
  books: null,
  /** The search that `books` is the result of. */
  searchText: "",
  /** How many of `books` are shown. */
  shownCount: PAGE_SIZE,
  /** The loans of `user`. */
  loans: null,
  overdue: null,
  /** The error message for each part of the state that could not be loaded. */
  loadErrors: new Map(),
};

// --- Loading -------------------------------------------------------------------------------------

/** The latest attempt to load each part. */
const latestAttempts = new Map();

/**
 * Loads one part of the state: merges the result of `read` into it, and redraws the page. Parts are
 * loaded separately, so that the others are still shown while one service is down.
 */
async function load(part, read) {
  const attempt = read();
  latestAttempts.set(part, attempt);
  const [{ value, reason }] = await Promise.allSettled([attempt]);
  if (reason && !(reason instanceof RequestError)) throw reason;
  // The answer to an earlier search, or for the previous user, can arrive late.
  if (latestAttempts.get(part) !== attempt) return;

  if (reason) state.loadErrors.set(part, reason.message);
  else state.loadErrors.delete(part);
  Object.assign(state, value);
  draw(state);
}

const get = (path) => send("GET", path);
const sortByDueDate = (loans) => loans.sort((a, b) => Date.parse(a.due_at) - Date.parse(b.due_at));

const loadBooks = () =>
  load("books", async () => {
    const searchText = searchInput.value.trim();
    // `cacheNames` records each title or user name by ID in `names`, and returns the list.
    const books = cacheNames("books", await get(`/books?${new URLSearchParams({ q: searchText })}`));
    return { searchText, books: books.sort((a, b) => a.title.localeCompare(b.title)) };
  });

async function loadLoans() {
  await Promise.all([
    load("loans", async () => ({ loans: state.user ? sortByDueDate(await get(`/loans/${encodeURIComponent(state.user)}`)) : null })),
    load("overdue", async () => ({ overdue: sortByDueDate(await get("/loans/overdue")) })),
  ]);

  await load("names", async () => {
    const loans = [...(state.loans ?? []), ...(state.overdue ?? []).slice(0, OVERDUE_SHOWN_MAX)];
    await Promise.all([fetchMissingNames("books", loans.map((loan) => loan.book_id)), fetchMissingNames("users", loans.map((loan) => loan.user_id))]);
  });
}

async function loadUsers() {
  await load("users", async () => ({ users: cacheNames("users", await get("/users")) }));
  // Select the first user if the URL names none, or an unknown one.
  if (state.users && !names.users.has(state.user)) selectUser(state.users[0]?.user_id ?? "");
}

const refresh = () => Promise.all([loadBooks(), loadUsers().then(loadLoans)]);

/**
 * Stores the user and the search in the URL, so that they survive a reload, and each tab can have a
 * different user.
 */
function updateUrl() {
  const nonEmptyParams = Object.entries({ user: state.user, q: searchInput.value.trim() }).filter(([, value]) => value);
  history.replaceState(null, "", nonEmptyParams.length ? `?${new URLSearchParams(nonEmptyParams)}` : location.pathname);
}

function selectUser(user) {
  Object.assign(state, { user, loans: null });
  // Makes `load` ignore a pending response with the previous user's loans.
  latestAttempts.delete("loans");
  updateUrl();
  draw(state);
}

function searchFor(text) {
  if (searchInput.value !== text) searchInput.value = text;
  state.shownCount = PAGE_SIZE;
  updateUrl();
  return loadBooks();
}

// --- Lending -------------------------------------------------------------------------------------

async function borrow(book_id) {
  const loan = await send("POST", "/loans", { user_id: state.user, book_id });
  return `You have borrowed “${bidiIsolate(titleOf(loan))}”. It is due on ${formatDueDate(loan)}.`;
}

async function returnBook(loan) {
  await send("DELETE", `/loans/${encodeURIComponent(loan.user_id)}/${encodeURIComponent(loan.book_id)}`);
  return `You have returned “${bidiIsolate(titleOf(loan))}”.`;
}

/** Calls `action(id)` when the button of a row is clicked, and shows its result or error. */
function onRowButtonClick(list, action) {
  list.addEventListener("click", async (event) => {
    const row = event.target.closest("button")?.closest("li");
    // The second click of a double click would return the book that the first has borrowed.
    const isRepeatedClick = event.detail > 1;
    if (!row || row.ariaBusy || isRepeatedClick) return;

    row.ariaBusy = "true";
    try {
      showOutcome(await action(row.dataset.id), "good");
    } catch (problem) {
      showOutcome(problem.message, problem.isOutcomeUnknown ? "warn" : "bad");
    }

    await Promise.all([loadBooks(), loadLoans()]);
    row.ariaBusy = null;
  });
}

// "#own" lists the loans of the selected user.
onRowButtonClick(find("#own ul"), (id) => returnBook(state.loans.find((loan) => loan.loan_id === id)));
onRowButtonClick(find(".books"), (id) => {
  if (!state.user) throw new RequestError("Add a user first: books are lent to users.");
  const loan = state.loans?.find((loan) => loan.book_id === id);
  return loan ? returnBook(loan) : borrow(id);
});

// --- Forms ---------------------------------------------------------------------------------------

/** The book or user already exists. The form then offers the checkbox `anyway` to add it again. */
class DuplicateError extends RequestError {}

/** A text without the differences that the search ignores: case, accents and punctuation. */
const normalizeText = (text) =>
  text.normalize("NFKD").replace(/\p{M}/gu, "").toUpperCase().replace(/[\s.,:;!?()'‘’"“”„«»‐–—-]+/g, " ").trim();

async function checkBookIsNew(title, author) {
  // Skip the check for text that is too long. The search would be refused without naming the
  // field, whereas the request to add the book names it.
  if ([title, author].some((text) => [...text].length > CHARS_MAX)) return;

  const found = await get(`/books?${new URLSearchParams({ q: `${title} ${author}` })}`);
  const duplicates = found.filter((book) => normalizeText(book.title) === normalizeText(title) && normalizeText(book.author) === normalizeText(author));
  if (!duplicates.length) return;

  const copies = formatCount(duplicates.reduce((sum, book) => sum + book.copies, 0), "copy", "copies");
  throw new DuplicateError(`The library already has ${copies} of “${bidiIsolate(duplicates[0].title)}” by ${bidiIsolate(duplicates[0].author)}.`);
}

async function checkUserIsNew(name) {
  const duplicate = (await get("/users")).find((user) => normalizeText(user.name) === normalizeText(name));
  if (duplicate) throw new DuplicateError(`There is already a user named ${bidiIsolate(duplicate.name)}.`);
}

/**
 * Shows a problem in a form, with the focus on the field that it is about. What was typed stays.
 * A `problem` of null clears the previous one.
 */
function showFormError(form, problem) {
  const notice = form.querySelector(".notice");
  const field = form.elements.namedItem(problem?.field ?? "");
  for (const input of form.querySelectorAll("input")) {
    input.ariaInvalid = String(input === field);
    input.setAttribute("aria-describedby", input === field ? notice.id : "");
  }

  notice.hidden = !problem;
  notice.textContent = field ? `${field.labels[0].textContent.trim()}: ${problem.message}` : (problem?.message ?? "");
  form.querySelector(".anyway").hidden = !(problem instanceof DuplicateError);
  // After another problem, such as a lost response, the next attempt must check again.
  form.elements.anyway.checked = false;
  field?.focus();
}

/**
 * Lets a button open the form in a dialog. `save` receives the values of the form, and resolves to
 * the success message.
 */
function bindDialogForm(button, dialog, save) {
  const form = dialog.querySelector("form");
  button.onclick = () => {
    showFormError(form, null);
    dialog.showModal();
  };
  const cancelButton = form.querySelector("button.quiet");
  cancelButton.onclick = () => dialog.close();

  form.oninput = ({ target }) => {
    // The choice to add a duplicate anyway applied to the previous text.
    if (target.type === "text") form.elements.anyway.checked = false;
  };

  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;

    form.ariaBusy = "true";
    try {
      const trimmedValues = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]));
      showOutcome(await save(trimmedValues), "good");
      dialog.close();
      form.reset();
    } catch (problem) {
      // The user may have closed the dialog while the request was pending.
      if (!dialog.open) dialog.showModal();
      showFormError(form, problem);
    }
    form.ariaBusy = null;
  };
}

bindDialogForm(find("#add-book"), find("#new-book"), async ({ title, author, copies, anyway }) => {
  if (!anyway) await checkBookIsNew(title, author);
  await send("POST", "/books", { title, author, copies: Number(copies) });
  // In a long list, or during another search, the new book would not be seen, so search for it.
  const mayBeHidden = state.books?.length >= PAGE_SIZE || searchInput.value !== "";
  searchFor(mayBeHidden ? title : "");
  return `“${bidiIsolate(title)}” has been added.`;
});

bindDialogForm(find("#add-user"), find("#new-user"), async ({ name, anyway }) => {
  if (!anyway) await checkUserIsNew(name);
  const [added] = cacheNames("users", [await send("POST", "/users", { name })]);
  selectUser(added.user_id);
  refresh();
  return `Welcome, ${bidiIsolate(name)}.`;
});

let searchTimer;
searchInput.oninput = () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => searchFor(searchInput.value), SEARCH_DELAY_MS);
};
find("#search").onsubmit = (event) => {
  event.preventDefault();
  searchFor(searchInput.value);
};
find("#show-all").onclick = () => {
  searchInput.focus();
  searchFor("");
};
find("#more").onclick = () => {
  const firstNewIndex = state.shownCount;
  state.shownCount += PAGE_SIZE;
  draw(state);
  find(".books").children[firstNewIndex].querySelector("button").focus();
};
find("#user").onchange = ({ target }) => {
  selectUser(target.value);
  // Clear the last message, which was meant for the previous user.
  find("#message").replaceChildren();
  loadLoans();
};

async function refreshPeriodically() {
  if (!document.hidden) await refresh();
  setTimeout(refreshPeriodically, REFRESH_MS);
}

document.addEventListener("visibilitychange", () => document.hidden || refresh());
refreshPeriodically();
