// What the page knows, and what people can do on it.

import { fetchMissingNames, names, cacheNames, RequestError, send } from "./api.js";
import { formatCount, draw, dueDate, find, bidiIsolate, OVERDUE_MAX, showOutcome, titleOf } from "./view.js";

/** Interval at which the page loads what others have changed. */
const REFRESH_MS = 4000;
/** Pause after a keystroke before the search is sent. */
const TYPING_MS = 150;
/** Number of books that are shown at a time. */
const PAGE_SIZE = 60;
/** The longest title or author that the service accepts. */
const CHARS_MAX = 200;

const search = find("#search").elements.q;
const address = new URLSearchParams(location.search);
search.value = address.get("q") ?? "";

/** A list is null until it has been loaded. */
const state = {
  user: address.get("user") ?? "",
  users: null,
  books: null,
  /** The search that `books` is the result of, and how many of them are shown. */
  searched: "",
  shown: PAGE_SIZE,
  /** The loans of `user`. */
  loans: null,
  overdue: null,
  /** Why a part could not be loaded, by its name. */
  problems: new Map(),
};

// --- Loading -------------------------------------------------------------------------------------

/** The latest attempt to load each part. */
const latestAttempts = new Map();

/**
 * Adds what `read` returns to the state. Each part comes from one service, so the others are shown
 * while that is down.
 */
async function load(part, read) {
  const attempt = read();
  latestAttempts.set(part, attempt);
  const [{ value, reason }] = await Promise.allSettled([attempt]);
  if (reason && !(reason instanceof RequestError)) throw reason;
  // The answer to an earlier search, or for the previous user, can arrive late.
  if (latestAttempts.get(part) !== attempt) return;

  if (reason) state.problems.set(part, reason.message);
  else state.problems.delete(part);
  Object.assign(state, value);
  draw(state);
}

const get = (path) => send("GET", path);
const byDueDate = (loans) => loans.sort((a, b) => Date.parse(a.due_at) - Date.parse(b.due_at));

const loadBooks = () =>
  load("books", async () => {
    const searched = search.value.trim();
    const books = cacheNames("books", await get(`/books?${new URLSearchParams({ q: searched })}`));
    return { searched, books: books.sort((a, b) => a.title.localeCompare(b.title)) };
  });

async function loadLoans() {
  await Promise.all([
    load("loans", async () => ({ loans: state.user ? byDueDate(await get(`/loans/${encodeURIComponent(state.user)}`)) : null })),
    load("overdue", async () => ({ overdue: byDueDate(await get("/loans/overdue")) })),
  ]);

  await load("names", async () => {
    const loans = [...(state.loans ?? []), ...(state.overdue ?? []).slice(0, OVERDUE_MAX)];
    await Promise.all([fetchMissingNames("books", loans.map((loan) => loan.book_id)), fetchMissingNames("users", loans.map((loan) => loan.user_id))]);
  });
}

async function loadUsers() {
  await load("users", async () => ({ users: cacheNames("users", await get("/users")) }));
  // The address may name nobody, or a user of another library.
  if (state.users && !names.users.has(state.user)) selectUser(state.users[0]?.user_id ?? "");
}

const refresh = () => Promise.all([loadBooks(), loadUsers().then(loadLoans)]);

/**
 * The address has the user and the search, so they survive a reload, and each tab can be another
 * user.
 */
function updateAddress() {
  const filled = Object.entries({ user: state.user, q: search.value.trim() }).filter(([, value]) => value);
  history.replaceState(null, "", filled.length ? `?${new URLSearchParams(filled)}` : location.pathname);
}

function selectUser(user) {
  Object.assign(state, { user, loans: null });
  // Makes `load` ignore a pending response with the previous user's loans.
  latestAttempts.delete("loans");
  updateAddress();
  draw(state);
}

function searchFor(text) {
  if (search.value !== text) search.value = text;
  state.shown = PAGE_SIZE;
  updateAddress();
  return loadBooks();
}

// --- Lending -------------------------------------------------------------------------------------

async function borrow(book_id) {
  const loan = await send("POST", "/loans", { user_id: state.user, book_id });
  return `You have borrowed “${bidiIsolate(titleOf(loan))}”. It is due on ${dueDate(loan)}.`;
}

async function returnBook(loan) {
  await send("DELETE", `/loans/${encodeURIComponent(loan.user_id)}/${encodeURIComponent(loan.book_id)}`);
  return `You have returned “${bidiIsolate(titleOf(loan))}”.`;
}

/** Calls `work(id)` when the button of a row is pressed, and says how it ended. */
function onPress(list, work) {
  list.addEventListener("click", async (event) => {
    const row = event.target.closest("button")?.closest("li");
    // The second half of a double click would return the book that the first has borrowed.
    if (!row || row.ariaBusy || event.detail > 1) return;

    row.ariaBusy = "true";
    try {
      showOutcome(await work(row.dataset.id), "good");
    } catch (problem) {
      showOutcome(problem.message, problem.isUnknown ? "warn" : "bad");
    }

    await Promise.all([loadBooks(), loadLoans()]);
    row.ariaBusy = null;
  });
}

onPress(find("#own ul"), (id) => returnBook(state.loans.find((loan) => loan.loan_id === id)));
onPress(find(".books"), (id) => {
  if (!state.user) throw new RequestError("Add a user first: books are lent to users.");
  const loan = state.loans?.find((loan) => loan.book_id === id);
  return loan ? returnBook(loan) : borrow(id);
});

// --- Forms ---------------------------------------------------------------------------------------

/** What is to be added is already listed. The form then offers to add it anyway. */
class DuplicateError extends RequestError {}

/** A text without the differences that the search ignores: case, accents and punctuation. */
const normalizeText = (text) =>
  text.normalize("NFKD").replace(/\p{M}/gu, "").toUpperCase().replace(/[\s.,:;!?()'‘’"“”„«»‐–—-]+/g, " ").trim();

async function checkBookIsNew(title, author) {
  // Skip the check for text that is too long. The search would be refused without naming the
  // field, whereas the request to add the book names it.
  if ([title, author].some((text) => [...text].length > CHARS_MAX)) return;

  const found = await get(`/books?${new URLSearchParams({ q: `${title} ${author}` })}`);
  const same = found.filter((book) => normalizeText(book.title) === normalizeText(title) && normalizeText(book.author) === normalizeText(author));
  if (!same.length) return;

  const copies = formatCount(same.reduce((sum, book) => sum + book.copies, 0), "copy", "copies");
  throw new DuplicateError(`The library already has ${copies} of “${bidiIsolate(same[0].title)}” by ${bidiIsolate(same[0].author)}.`);
}

async function checkUserIsNew(name) {
  const same = (await get("/users")).find((user) => normalizeText(user.name) === normalizeText(name));
  if (same) throw new DuplicateError(`There is already a user named ${bidiIsolate(same.name)}.`);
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
 * Lets a button open the form in a dialog. `save` gets its values, and resolves to what the page
 * then says.
 */
function bindDialogForm(button, dialog, save) {
  const form = dialog.querySelector("form");
  button.onclick = () => {
    showFormError(form, null);
    dialog.showModal();
  };
  form.querySelector("button.quiet").onclick = () => dialog.close();

  form.oninput = ({ target }) => {
    // The choice to add a duplicate anyway applied to the previous text.
    if (target.type === "text") form.elements.anyway.checked = false;
  };

  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;

    form.ariaBusy = "true";
    try {
      showOutcome(await save(Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]))), "good");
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
  searchFor(state.books?.length >= PAGE_SIZE || search.value ? title : "");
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
search.oninput = () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => searchFor(search.value), TYPING_MS);
};
find("#search").onsubmit = (event) => {
  event.preventDefault();
  searchFor(search.value);
};
find("#show-all").onclick = () => {
  search.focus();
  searchFor("");
};
find("#more").onclick = () => {
  const first = state.shown;
  state.shown += PAGE_SIZE;
  draw(state);
  find(".books").children[first].querySelector("button").focus();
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
