// The start of the page: lending, and the handlers for the actions of the user.

import { ignoreNotFound, RequestError, send } from "./api.js";
import { addBook, addUser, editBook, editUser, logInOrOut } from "./forms.js";
import { loadBooks, loadLoans, PAGE_SIZE, refresh, searchFor, searchInput, selectedUser, selectUser, state } from "./state.js";
import { draw, formatDueDate, find, bidiIsolate, showOutcome, titleOf } from "./view.js";

/** Interval at which the page loads what others have changed. */
const REFRESH_MS = 4000;
/** Pause after a keystroke before the search is sent. */
const SEARCH_DELAY_MS = 150;
/** Two presses of a button within this time count as one. */
const DOUBLE_PRESS_MS = 500;

// The second click of a double click could hit what the first has brought up: "Return" in the place
// of "Borrow", a button of a new dialog, or one that was behind a dialog.
function ignoreSecondClick(event) {
  if (event.detail < 2 || !event.target.closest("button")) return;
  event.preventDefault();
  event.stopPropagation();
}
document.addEventListener("click", ignoreSecondClick, { capture: true });

// --- Lending -------------------------------------------------------------------------------------

const pathOf = (loan) => `/loans/${encodeURIComponent(loan.user_id)}/${encodeURIComponent(loan.book_id)}`;

async function borrow(book_id) {
  const loan = await send("POST", "/loans", { user_id: state.user, book_id });
  return `You have borrowed “${bidiIsolate(titleOf(loan))}”. It is due on ${formatDueDate(loan)}.`;
}

async function renew(loan) {
  const renewed = await send("PUT", `${pathOf(loan)}/renewal`);
  return `“${bidiIsolate(titleOf(loan))}” is due on ${formatDueDate(renewed)}. A loan can be renewed once.`;
}

async function returnBook(loan) {
  // If there is no such loan, an earlier attempt or another tab has returned the book.
  await send("DELETE", pathOf(loan)).catch(ignoreNotFound);
  return `You have returned “${bidiIsolate(titleOf(loan))}”.`;
}

/** Calls `action(id)` when a row's button with this selector is clicked, and shows the outcome. */
function onRowButtonClick(list, selector, action) {
  list.addEventListener("click", async (event) => {
    const row = event.target.closest(selector)?.closest("li");
    if (!row || row.ariaBusy) return;

    row.ariaBusy = "true";
    // A key that is pressed twice would otherwise return the book that it has just borrowed.
    const doublePress = new Promise((resolve) => setTimeout(resolve, DOUBLE_PRESS_MS));
    try {
      showOutcome(await action(row.dataset.id), "good");
    } catch (problem) {
      showOutcome(problem.message, problem.isOutcomeUnknown ? "warn" : "bad");
    }

    await Promise.all([loadBooks(), loadLoans(), doublePress]);
    row.ariaBusy = null;
  });
}

// "#own" lists the loans of the selected user.
const findLoan = (id) => state.loans.find((loan) => loan.loan_id === id);
onRowButtonClick(find("#own ul"), ".renew", (id) => renew(findLoan(id)));
onRowButtonClick(find("#own ul"), ".return", (id) => returnBook(findLoan(id)));
onRowButtonClick(find(".books"), ".lend", (id) => {
  if (!state.user) throw new RequestError("Add a user first: books are lent to users.");
  const loan = state.loans?.find((loan) => loan.book_id === id);
  return loan ? returnBook(loan) : borrow(id);
});

// --- Forms, search and refresh -------------------------------------------------------------------

find("#add-book").onclick = addBook;
find("#add-user").onclick = addUser;
find("#change-user").onclick = () => editUser(selectedUser());
find("#account button").onclick = logInOrOut;
find(".books").addEventListener("click", ({ target }) => {
  const row = target.closest(".edit")?.closest("li");
  if (row) editBook(state.books.find((book) => book.book_id === row.dataset.id));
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
  const row = find(".books").children[firstNewIndex];
  // A visitor who is not logged in sees no buttons.
  (state.login?.may_change === false ? row : row.querySelector("button")).focus();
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
