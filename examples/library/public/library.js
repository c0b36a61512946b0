// What the page knows, and what people can do on it.

import { lookUp, names, noted, Problem, send } from "./api.js";
import { counted, draw, dueDate, find, isolated, OVERDUE_MAX, tell, titleOf } from "./view.js";

/** Interval at which the page loads what others have changed. */
const REFRESH_MS = 4000;
/** Pause after a keystroke before the search is sent. */
const TYPING_MS = 150;
/** Number of books that are shown at a time. */
const SHOWN = 60;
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
  shown: SHOWN,
  /** The loans of `user`. */
  loans: null,
  overdue: null,
  /** Why a part could not be loaded, by its name. */
  problems: new Map(),
};

// --- Loading ---------------------------------------------------------------------------------------------------------

/** The latest attempt to load each part. */
const latest = new Map();

/** Adds what `read` returns to the state. Each part comes from one service, so the others are shown while that is down. */
async function load(part, read) {
  const attempt = read();
  latest.set(part, attempt);
  const [{ value, reason }] = await Promise.allSettled([attempt]);
  if (reason && !(reason instanceof Problem)) throw reason;
  // The answer to an earlier search, or for the previous user, can arrive late.
  if (latest.get(part) !== attempt) return;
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
    const books = noted("books", await get(`/books?${new URLSearchParams({ q: searched })}`));
    return { searched, books: books.sort((a, b) => a.title.localeCompare(b.title)) };
  });

async function loadLoans() {
  await Promise.all([
    load("loans", async () => ({ loans: state.user ? byDueDate(await get(`/loans/${encodeURIComponent(state.user)}`)) : null })),
    load("overdue", async () => ({ overdue: byDueDate(await get("/loans/overdue")) })),
  ]);
  await load("names", async () => {
    const loans = [...(state.loans ?? []), ...(state.overdue ?? []).slice(0, OVERDUE_MAX)];
    await Promise.all([lookUp("books", loans.map((loan) => loan.book_id)), lookUp("users", loans.map((loan) => loan.user_id))]);
  });
}

async function loadUsers() {
  await load("users", async () => ({ users: noted("users", await get("/users")) }));
  // The address may name nobody, or a user of another library.
  if (state.users && !names.users.has(state.user)) choose(state.users[0]?.user_id ?? "");
}

const refresh = () => Promise.all([loadBooks(), loadUsers().then(loadLoans)]);

/** The address has the user and the search, so they survive a reload, and each tab can be another user. */
function remember() {
  const filled = Object.entries({ user: state.user, q: search.value.trim() }).filter(([, value]) => value);
  history.replaceState(null, "", filled.length ? `?${new URLSearchParams(filled)}` : location.pathname);
}

function choose(user) {
  Object.assign(state, { user, loans: null });
  latest.delete("loans");
  remember();
  draw(state);
}

function searchFor(text) {
  if (search.value !== text) search.value = text;
  state.shown = SHOWN;
  remember();
  return loadBooks();
}

// --- Lending ---------------------------------------------------------------------------------------------------------

async function borrow(book_id) {
  const loan = await send("POST", "/loans", { user_id: state.user, book_id });
  return `You have borrowed “${isolated(titleOf(loan))}”. It is due on ${dueDate(loan)}.`;
}

async function giveBack(loan) {
  await send("DELETE", `/loans/${encodeURIComponent(loan.user_id)}/${encodeURIComponent(loan.book_id)}`);
  return `You have returned “${isolated(titleOf(loan))}”.`;
}

/** Calls `work(id)` when the button of a row is pressed, and says how it ended. */
function onPress(list, work) {
  list.addEventListener("click", async (event) => {
    const row = event.target.closest("button")?.closest("li");
    // The second half of a double click would return the book that the first has borrowed.
    if (!row || row.ariaBusy || event.detail > 1) return;
    row.ariaBusy = "true";
    try {
      tell(await work(row.dataset.id), "good");
    } catch (problem) {
      tell(problem.message, problem.isUnknown ? "warn" : "bad");
    }
    await Promise.all([loadBooks(), loadLoans()]);
    row.ariaBusy = null;
  });
}

onPress(find("#own ul"), (id) => giveBack(state.loans.find((loan) => loan.loan_id === id)));
onPress(find(".books"), (id) => {
  if (!state.user) throw new Problem("Add a user first: books are lent to users.");
  const loan = state.loans?.find((loan) => loan.book_id === id);
  return loan ? giveBack(loan) : borrow(id);
});

// --- Forms -----------------------------------------------------------------------------------------------------------

/** What is to be added is already listed. The form then offers to add it anyway. */
class Duplicate extends Problem {}

/** A text without the differences that the search ignores: case, accents and punctuation. */
const folded = (text) =>
  text.normalize("NFKD").replace(/\p{M}/gu, "").toUpperCase().replace(/[\s.,:;!?()'‘’"“”„«»‐–—-]+/g, " ").trim();

async function checkBookIsNew(title, author) {
  // The search would be refused, and would hide which field is too long.
  if ([title, author].some((text) => [...text].length > CHARS_MAX)) return;
  const found = await get(`/books?${new URLSearchParams({ q: `${title} ${author}` })}`);
  const same = found.filter((book) => folded(book.title) === folded(title) && folded(book.author) === folded(author));
  if (!same.length) return;
  const copies = counted(same.reduce((sum, book) => sum + book.copies, 0), "copy", "copies");
  throw new Duplicate(`The library already has ${copies} of “${isolated(same[0].title)}” by ${isolated(same[0].author)}.`);
}

async function checkUserIsNew(name) {
  const same = (await get("/users")).find((user) => folded(user.name) === folded(name));
  if (same) throw new Duplicate(`There is already a user named ${isolated(same.name)}.`);
}

/** Shows a problem in a form, with the focus on the field that it is about. What was typed stays. */
function complain(form, problem) {
  const notice = form.querySelector(".notice");
  const field = form.elements.namedItem(problem?.field ?? "");
  for (const input of form.querySelectorAll("input")) {
    input.ariaInvalid = String(input === field);
    input.setAttribute("aria-describedby", input === field ? notice.id : "");
  }
  notice.hidden = !problem;
  notice.textContent = field ? `${field.labels[0].textContent.trim()}: ${problem.message}` : (problem?.message ?? "");
  form.querySelector(".anyway").hidden = !(problem instanceof Duplicate);
  // After another problem, such as a lost response, the next attempt must check again.
  form.elements.anyway.checked = false;
  field?.focus();
}

/** Lets a button open the form in a dialog. `save` gets its values, and resolves to what the page then says. */
function offer(button, dialog, save) {
  const form = dialog.querySelector("form");
  button.onclick = () => {
    complain(form, null);
    dialog.showModal();
  };
  form.querySelector("button.quiet").onclick = () => dialog.close();
  form.oninput = ({ target }) => {
    // The consent was for the previous text.
    if (target.type === "text") form.elements.anyway.checked = false;
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    try {
      tell(await save(Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]))), "good");
      dialog.close();
      form.reset();
    } catch (problem) {
      // It may have been closed in the meantime.
      if (!dialog.open) dialog.showModal();
      complain(form, problem);
    }
    form.ariaBusy = null;
  };
}

offer(find("#add-book"), find("#new-book"), async ({ title, author, copies, anyway }) => {
  if (!anyway) await checkBookIsNew(title, author);
  await send("POST", "/books", { title, author, copies: Number(copies) });
  // In a long list, or during another search, the new book would not be seen.
  searchFor(state.books?.length >= SHOWN || search.value ? title : "");
  return `“${isolated(title)}” has been added.`;
});

offer(find("#add-user"), find("#new-user"), async ({ name, anyway }) => {
  if (!anyway) await checkUserIsNew(name);
  const [added] = noted("users", [await send("POST", "/users", { name })]);
  choose(added.user_id);
  refresh();
  return `Welcome, ${isolated(name)}.`;
});

let typing;
search.oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(() => searchFor(search.value), TYPING_MS);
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
  state.shown += SHOWN;
  draw(state);
  find(".books").children[first].querySelector("button").focus();
};
find("#user").onchange = ({ target }) => {
  choose(target.value);
  // It was meant for the previous user.
  find("#message").replaceChildren();
  loadLoans();
};

async function repeat() {
  if (!document.hidden) await refresh();
  setTimeout(repeat, REFRESH_MS);
}
document.addEventListener("visibilitychange", () => document.hidden || refresh());
repeat();
