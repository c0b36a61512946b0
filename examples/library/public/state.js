// The state of the page, and how it is loaded.

import { fetchMissingNames, cacheNames, ignoreNotFound, RequestError, send } from "./api.js";
import { draw, find, OVERDUE_SHOWN_MAX, showOutcome } from "./view.js";

/** Number of books that are shown at a time. */
export const PAGE_SIZE = 60;

export const searchInput = find("#search").elements.q;
const urlParams = new URLSearchParams(location.search);
searchInput.value = urlParams.get("q") ?? "";

/** A list is null until it has been loaded. */
export const state = {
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
  /** Whether the login is on (`required`), and whether this tab `may_change` the library. */
  login: null,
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

export const get = (path) => send("GET", path);
const sortByDueDate = (loans) => loans.sort((a, b) => Date.parse(a.due_at) - Date.parse(b.due_at));

export const loadBooks = () =>
  load("books", async () => {
    const searchText = searchInput.value.trim();
    // `cacheNames` records each title or user name by ID in `names`, and returns the list.
    const books = cacheNames("books", await get(`/books?${new URLSearchParams({ q: searchText })}`));
    return { searchText, books: books.sort((a, b) => a.title.localeCompare(b.title)) };
  });

export async function loadLoans() {
  await Promise.all([
    load("loans", async () => ({ loans: state.user ? sortByDueDate(await get(`/loans/${encodeURIComponent(state.user)}`)) : null })),
    load("overdue", async () => ({ overdue: sortByDueDate(await get("/loans/overdue")) })),
  ]);

  await load("names", async () => {
    const loans = [...(state.loans ?? []), ...(state.overdue ?? []).slice(0, OVERDUE_SHOWN_MAX)];
    await Promise.all([fetchMissingNames("books", loans.map((loan) => loan.book_id)), fetchMissingNames("users", loans.map((loan) => loan.user_id))]);
  });
}

async function readUsers() {
  const users = await get("/users");
  // The list has only the first users, so the selected one may exist although it is missing.
  if (state.user && !users.some((user) => user.user_id === state.user)) {
    const selected = await get(`/users/${encodeURIComponent(state.user)}`).catch(ignoreNotFound);
    if (selected?.user_id) users.push(selected);
  }
  return { users: cacheNames("users", users) };
}

export const selectedUser = () => state.users?.find((user) => user.user_id === state.user);

async function loadUsers() {
  await load("users", readUsers);
  if (!state.users || selectedUser()) return;

  // Without a message, the next book might be lent to the wrong user.
  if (state.user) showOutcome("The selected user is no longer in the library.", "warn");
  selectUser(state.users[0]?.user_id ?? "");
}

export const loadLogin = () => load("login", async () => ({ login: await get("/login") }));

export const refresh = () => Promise.all([loadLogin(), loadBooks(), loadUsers().then(loadLoans)]);

/**
 * Stores the user and the search in the URL, so that they survive a reload, and each tab can have a
 * different user.
 */
function updateUrl() {
  const nonEmptyParams = Object.entries({ user: state.user, q: searchInput.value.trim() }).filter(([, value]) => value);
  history.replaceState(null, "", nonEmptyParams.length ? `?${new URLSearchParams(nonEmptyParams)}` : location.pathname);
}

export function selectUser(user) {
  Object.assign(state, { user, loans: null });
  // Makes `load` ignore a pending response with the previous user's loans.
  latestAttempts.delete("loans");
  updateUrl();
  draw(state);
}

export function searchFor(text) {
  if (searchInput.value !== text) searchInput.value = text;
  state.shownCount = PAGE_SIZE;
  updateUrl();
  return loadBooks();
}
