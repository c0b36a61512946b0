// The forms that add, correct and remove books and users, and the login.

import { cacheNames, newKey, RequestError, send, setPassword } from "./api.js";
import { DuplicateError, openForm } from "./dialog.js";
import { get, loadLogin, PAGE_SIZE, refresh, searchFor, searchInput, selectUser, state } from "./state.js";
import { bidiIsolate, draw, find, formatCount, showOutcome } from "./view.js";

/** The longest title or author that the service accepts. */
const CHARS_MAX = 200;

const quote = (title) => `“${bidiIsolate(title)}”`;

// --- Adding --------------------------------------------------------------------------------------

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
  throw new DuplicateError(`The library already has ${copies} of ${quote(duplicates[0].title)} by ${bidiIsolate(duplicates[0].author)}.`);
}

async function checkUserIsNew(name) {
  const duplicate = (await get("/users")).find((user) => normalizeText(user.name) === normalizeText(name));
  if (duplicate) throw new DuplicateError(`There is already a user named ${bidiIsolate(duplicate.name)}.`);
}

/** For each path, the last addition that has not been confirmed: its `json` and its `key`. */
const unconfirmed = new Map();

/**
 * Adds a book or a user. If the response is lost and the same values are sent again, they have the
 * same key, so the service adds them once. `checkIsNew` is skipped for such a repetition, because it
 * would find the result of the first attempt.
 */
async function addOnce(path, body, checkIsNew) {
  const json = JSON.stringify(body);
  if (unconfirmed.get(path)?.json !== json) {
    await checkIsNew();
    unconfirmed.set(path, { json, key: newKey() });
  }

  try {
    const added = await send("POST", path, body, { "idempotency-key": unconfirmed.get(path).key });
    unconfirmed.delete(path);
    return added;
  } catch (problem) {
    // The first attempt has worked, and has been corrected since. The key is of no further use.
    if (problem.status === 409) unconfirmed.delete(path);
    throw problem;
  }
}

/** The choice to add a duplicate anyway applies only to the text for which it was made. */
function resetAnywayOnInput(form) {
  form.oninput = ({ target }) => {
    if (target.type === "text") form.elements.anyway.checked = false;
  };
}

async function saveNewBook({ title, author, copies, anyway }) {
  await addOnce("/books", { title, author, copies: Number(copies) }, () => anyway || checkBookIsNew(title, author));
  // In a long list, or during another search, the new book would not be seen, so search for it.
  const mayBeHidden = state.books?.length >= PAGE_SIZE || searchInput.value !== "";
  searchFor(mayBeHidden ? title : "");
  return `${quote(title)} has been added.`;
}

async function saveNewUser({ name, anyway }) {
  const added = await addOnce("/users", { name }, () => anyway || checkUserIsNew(name));
  const others = state.users?.filter((user) => user.user_id !== added.user_id) ?? [];
  state.users = cacheNames("users", [...others, added]);
  selectUser(added.user_id);
  refresh();
  return `Welcome, ${bidiIsolate(name)}.`;
}

export const addBook = () => openForm(find("#new-book"), saveNewBook, resetAnywayOnInput);
export const addUser = () => openForm(find("#new-user"), saveNewUser, resetAnywayOnInput);

// --- Correcting and removing ---------------------------------------------------------------------

/** Lets the button "Remove …" of a form ask for a confirmation, and then delete `path`. */
function offerRemoval(editForm, path, name, onRemoved) {
  const remove = async () => {
    await send("DELETE", path);
    onRemoved?.();
    refresh();
    return `${name} has been removed.`;
  };
  editForm.querySelector(".danger").onclick = () => {
    editForm.closest("dialog").close();
    openForm(find("#remove"), remove, (form) => (form.querySelector(".question").textContent = `Remove ${name} from the library? This cannot be undone.`));
  };
}

export function editBook(book) {
  const path = `/books/${encodeURIComponent(book.book_id)}`;
  // Only these fields are sent, so that another librarian's correction of the others stays.
  const editedFields = new Set();
  const save = async (values) => {
    const edited = Object.entries({ ...values, copies: Number(values.copies) }).filter(([field]) => editedFields.has(field));
    const [saved] = cacheNames("books", [await send("PATCH", path, Object.fromEntries(edited))]);
    refresh();
    return `${quote(saved.title)} has been saved.`;
  };

  openForm(find("#edit-book"), save, (form) => {
    for (const input of form.querySelectorAll("input")) input.value = book[input.name];
    form.oninput = ({ target }) => editedFields.add(target.name);
    offerRemoval(form, path, quote(book.title));
  });
}

export function editUser(user) {
  const path = `/users/${encodeURIComponent(user.user_id)}`;
  const save = async ({ name }) => {
    await send("PATCH", path, { name });
    refresh();
    return `The name is now ${bidiIsolate(name)}.`;
  };

  openForm(find("#edit-user"), save, (form) => {
    form.elements.name.value = user.name;
    offerRemoval(form, path, bidiIsolate(user.name), () => selectUser(""));
  });
}

// --- Login ---------------------------------------------------------------------------------------

async function saveLogin({ password }) {
  setPassword(password);
  const { may_change } = await get("/login");
  if (!may_change) throw new RequestError("This is not the password of the librarians.", { field: "password" });
  await loadLogin();
  return "You are logged in.";
}

export function logInOrOut() {
  if (!state.login.may_change) return openForm(find("#login"), saveLogin);
  setPassword("");
  // The page must not look logged in while the service does not answer.
  state.login.may_change = false;
  draw(state);
  loadLogin();
  showOutcome("You are logged out.", "good");
}
