// What all forms have in common: each is in a dialog, is sent once at a time, and keeps what was
// typed if there is a problem.

import { RequestError } from "./api.js";
import { showOutcome } from "./view.js";

/** The book or user already exists. The form then offers the checkbox `anyway` to add it again. */
export class DuplicateError extends RequestError {}

/**
 * Shows a problem in a form, with the focus on the field that it is about. A `problem` of null
 * clears the previous one.
 */
function showFormError(form, problem) {
  const notice = form.querySelector(".notice");
  const field = form.elements.namedItem(problem?.field ?? "");
  for (const input of form.querySelectorAll("input")) {
    input.ariaInvalid = String(input === field);
    input.setAttribute("aria-describedby", input === field ? notice.id : "");
  }

  notice.hidden = !problem;
  notice.classList.toggle("warn", Boolean(problem?.isOutcomeUnknown));
  notice.textContent = field ? `${field.labels[0].textContent.trim()}: ${problem.message}` : (problem?.message ?? "");
  field?.focus();

  if (!form.elements.anyway) return;
  form.querySelector(".anyway").hidden = !(problem instanceof DuplicateError);
  form.elements.anyway.checked = false;
}

async function submit(dialog, save) {
  const form = dialog.querySelector("form");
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
}

/**
 * Opens the form in a dialog. `save` receives the values of the form, and resolves to the success
 * message. `prepare` receives the form before it is shown.
 */
export function openForm(dialog, save, prepare) {
  const form = dialog.querySelector("form");
  // A form whose request is pending stays as it is, so that the response belongs to what it shows.
  if (!form.ariaBusy) {
    showFormError(form, null);
    prepare?.(form);
    form.querySelector(".cancel").onclick = () => dialog.close();
    form.onsubmit = (event) => {
      event.preventDefault();
      submit(dialog, save);
    };
  }
  dialog.showModal();
}
