// Updates the status of an order in place. Reloading the page would reset the focus and interrupt a
// screen reader.
"use strict";

const REFRESH_MS = 1000;
const TIMEOUT_MS = 10_000;

/** Resolves to whether the status can still change. Rejects while the order cannot be loaded. */
async function updateStatus() {
  const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
  // The visitor has been logged out.
  if (answer.redirected) location.assign(answer.url);

  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const fresh = page.querySelector(".steps");
  if (!fresh) throw new Error(`no order in a response with status ${answer.status}`);

  showStatus(fresh.textContent, fresh.childNodes);
  return fresh.hasAttribute("data-pending");
}

/** Shows the status, unless it is unchanged: screen readers read it again whenever it is set. */
function showStatus(text, nodes = [text]) {
  const steps = document.querySelector(".steps");
  if (steps.textContent !== text) steps.replaceChildren(...nodes);
}

async function pollStatus() {
  try {
    if (!document.hidden && !(await updateStatus())) return;
  } catch {
    showStatus("The status of your order is temporarily unavailable. Retrying.");
  }
  setTimeout(pollStatus, REFRESH_MS);
}

setTimeout(pollStatus, REFRESH_MS);
