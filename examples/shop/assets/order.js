// Updates the status of an order in place. Reloading the page would reset the focus and interrupt a
// screen reader.
"use strict";

const REFRESH_MS = 1000;
// A paid order may wait for staff for hours, so the pauses grow.
const REFRESH_MS_MAX = 20_000;
const TIMEOUT_MS = 10_000;
const STATUS_SELECTOR = ".steps";

/** Resolves to whether the status can still change. Rejects while the order cannot be loaded. */
async function updateStatus() {
  const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
  // The visitor has been logged out.
  if (response.redirected) location.assign(response.url);

  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const newStatus = page.querySelector(STATUS_SELECTOR);
  if (!newStatus) throw new Error(`no order in a response with status ${response.status}`);

  showStatus(newStatus.textContent, newStatus.childNodes);
  return newStatus.hasAttribute("data-pending");
}

/** Shows the status, unless it is unchanged: screen readers read it again whenever it is set. */
function showStatus(text, nodes = [text]) {
  const shownStatus = document.querySelector(STATUS_SELECTOR);
  if (shownStatus.textContent !== text) shownStatus.replaceChildren(...nodes);
}

async function pollStatus() {
  try {
    if (!document.hidden) {
      const isPending = await updateStatus();
      if (!isPending) return;
    }
  } catch {
    showStatus("The status of your order is temporarily unavailable. Retrying.");
  }
  const pageAgeMs = performance.now();
  setTimeout(pollStatus, Math.min(REFRESH_MS + pageAgeMs / 20, REFRESH_MS_MAX));
}

setTimeout(pollStatus, REFRESH_MS);
