// Ignores the second click of a double click on a button. The services tolerate a form that is sent
// twice, but the next page may arrive between the clicks, with another button in the same place.
"use strict";

addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button")) event.preventDefault();
});
