// Sends the form until a web app answers, and resumes after an outage of the store.
//
// The response replaces the content of the page. A navigation would end on the browser's own error
// page if the balancer were restarting at that moment.
//
// In the form's address, `ticket` is the idempotency key of a submission, and `unsure` tells the
// app that an earlier attempt may have stored the name.
//
// On a slow link, visitors type while a name is on its way. Text that has not been submitted is a
// draft: it survives every response and a reload, and is never sent automatically.

(() => {
  const OUTAGE_POLL_MS = 1000;
  const RESPONSE_TIMEOUT_MS = 20_000;
  const RESEND_MIN_MS = 100;
  const RESEND_MAX_MS = 2000;
  const NOTICE_AFTER_MS = 1000;

  const DRAFT_KEY = `draft ${document.documentElement.dataset.prefix ?? ""}`;

  const nameField = () => document.getElementById("name");
  const main = () => document.getElementById("main");

  /** @typedef {{name: string}} Submission */
  /** @type {Submission | null} The submission that is being sent. A new one ends its retries. */
  let pendingSubmission = null;
  /** @type {string[]} What became of submitted names that the page no longer shows. */
  let earlierOutcomes = [];
  // Whether the visitor has typed in the field since the last submission.
  let hasDraft = false;
  // The draft that was submitted while another name was on its way, and needs a second press.
  let heldName = null;
  // Whether the field's text is selected only because it was submitted.
  let isSelectedBySubmit = false;
  let shownAddress = location.pathname + location.search;

  // The random part keeps waiting visitors from all returning at once.
  /** @param {number} ms */
  const sleepWithJitter = (ms) => new Promise((resolve) => setTimeout(resolve, ms * (1 + Math.random())));

  /**
   * @param {string} address
   * @param {RequestInit} [options]
   * @returns {Promise<{response: Response, page: Document} | null>} Null if there is no response.
   */
  async function fetchPage(address, options) {
    try {
      const signal = AbortSignal.timeout(RESPONSE_TIMEOUT_MS);
      const response = await fetch(address, { ...options, headers: { accept: "text/html" }, signal });
      return { response, page: new DOMParser().parseFromString(await response.text(), "text/html") };
    } catch {
      return null;
    }
  }

  /**
   * Returns the address for one attempt, and adds `unsure` to the form's address for all later
   * attempts. Saves the name and that address in the history entry, so that they survive a reload.
   * @param {HTMLFormElement} form
   * @param {string} name
   * @returns {string}
   */
  function beginAttempt(form, name) {
    const address = new URL(form.action);
    // During an upgrade, the page may come from a release that leaves the ticket to this script.
    if (!address.searchParams.has("ticket")) {
      const randomNumbers = crypto.getRandomValues(new BigUint64Array(2));
      address.searchParams.set("ticket", Array.from(randomNumbers, (number) => number.toString(16)).join(""));
    }

    const attemptAddress = address.href;
    address.searchParams.set("unsure", "1");
    form.action = address.href;
    history.replaceState({ name, action: form.action }, "");
    return attemptAddress;
  }

  /**
   * Sends a form until the app answers. The ticket lets the app recognize an entry that an earlier
   * attempt has stored.
   * @param {HTMLFormElement} form
   * @param {Submission} submission
   */
  async function send(form, submission) {
    const body = new URLSearchParams({ name: submission.name });

    let delayMs = RESEND_MIN_MS;
    while (submission === pendingSubmission) {
      const result = await fetchPage(beginAttempt(form, submission.name), { method: "POST", body });
      // Only the pages of the app have this element. Other responses come from a proxy.
      if (result?.page.getElementById("main")) {
        if (submission === pendingSubmission) return showResult(submission, result.response, result.page);
        return reportEarlierOutcome(describeOutcome(submission, result.response, result.page));
      }

      const status = result?.response.status;
      // Resending does not help if a proxy asks for a login, for example, so the browser shows that
      // response.
      if (status < 500 && status !== 429 && submission === pendingSubmission) {
        form.elements.name.value = submission.name;
        return form.submit();
      }

      if (status === 429) await waitForTurn(form, submission, result.response);
      await sleepWithJitter(delayMs);
      delayMs = Math.min(delayMs * 1.5, RESEND_MAX_MS);
    }
    reportEarlierOutcome(unconfirmedText(submission.name));
  }

  /**
   * Waits for as long as a limit on submissions requires.
   * @param {HTMLFormElement} form
   * @param {Submission} submission
   * @param {Response} response
   */
  async function waitForTurn(form, submission, response) {
    if (submission !== pendingSubmission) return;

    const seconds = Number(response.headers.get("retry-after")) || 1;
    const text = `Too many names have come from your network. Leave this page open: it sends “${submission.name}” as soon as it may.`;
    if (heldName === null) showNotice(form, text);
    await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  }

  /**
   * @param {HTMLFormElement} form
   * @param {Submission} submission
   */
  function showWaiting(form, submission) {
    const isExplained = form.querySelector(".sending")?.textContent;
    if (submission !== pendingSubmission || isExplained) return;
    showNotice(form, "Not confirmed yet. Leave this page open: it keeps trying.");
  }

  /**
   * @param {HTMLFormElement} form
   * @param {string} text An empty text removes the notice.
   */
  function showNotice(form, text) {
    const notice = form.querySelector(".sending");
    // The notice is a live region, so screen readers would repeat an unchanged text.
    if (!notice || notice.textContent === text) return;

    // Hide the confirmation of the previous name, which could be mistaken for that of this one.
    if (text) document.getElementById("confirmation")?.toggleAttribute("hidden", true);
    notice.className = text ? "sending notice waiting" : "sending";
    notice.textContent = text;
  }

  /** @param {string} name */
  const unconfirmedText = (name) => `“${name}” was not confirmed. Send it again: it is never registered twice.`;

  /**
   * @param {Submission} submission
   * @param {Response} response
   * @param {Document} page
   * @returns {string}
   */
  function describeOutcome({ name }, response, page) {
    if (response.redirected) return `“${name}” is registered.`;
    if (response.status >= 500) return unconfirmedText(name);
    if (response.status === 409) return `“${name}” is taken.`;

    const reason = page.querySelector(".field-error, .lead")?.textContent ?? "";
    return `“${name}” was not accepted. ${reason}`;
  }

  /** @param {string} text */
  function reportEarlierOutcome(text) {
    earlierOutcomes.push(text);
    showEarlierOutcomes();
  }

  function showEarlierOutcomes() {
    const lines = earlierOutcomes.map((text) => Object.assign(document.createElement("p"), { textContent: text }));
    document.getElementById("earlier")?.replaceChildren(...lines);
  }

  /**
   * @param {Submission} submission
   * @param {Response} response
   * @param {Document} page
   */
  function showResult(submission, response, page) {
    pendingSubmission = null;
    // The name and ticket that are saved for a reload are needed only while the outcome is
    // unknown, which the page marks with `data-registering`.
    if (!page.querySelector("[data-registering]")) history.replaceState(null, "");
    if (response.redirected) history.pushState(null, "", response.url);
    // The draft takes the place of the submitted name, which a page with an error has in its field.
    if (hasDraft && !response.redirected) earlierOutcomes.push(describeOutcome(submission, response, page));
    if (hasDraft && heldName !== null) earlierOutcomes.push("The name in the field has not been sent yet. Press Register to send it.");
    heldName = null;

    const oldField = nameField();
    // Someone who is typing in the lookup field must not find that text in the form.
    const isLookingUp = document.activeElement?.id === "lookup";
    replacePage(page);
    if (hasDraft) restoreDraft(oldField);
    if (!isLookingUp) nameField()?.focus();

    showEarlierOutcomes();
    // Screen readers announce a new page only after a navigation, so the title of an error goes
    // into the live region `#news`. A confirmation is read out with the field that has the focus.
    if (!response.ok) document.getElementById("news")?.replaceChildren(page.title);
    initialize();
  }

  /**
   * Moves the text and the caret of a field that has been replaced into the new one.
   * @param {HTMLInputElement | null} oldField
   */
  function restoreDraft(oldField) {
    const input = nameField();
    if (!input || !oldField) return;

    input.value = oldField.value;
    input.setSelectionRange(oldField.selectionStart, oldField.selectionEnd);
    // The error is about the submitted name.
    input.removeAttribute("aria-invalid");
    document.getElementById("name-error")?.remove();
  }

  /**
   * Keeps the draft for a reload of this tab, or forgets it.
   * @param {string | null} text
   */
  function saveDraft(text) {
    hasDraft = Boolean(text);
    try {
      if (text) sessionStorage.setItem(DRAFT_KEY, text);
      else sessionStorage.removeItem(DRAFT_KEY);
    } catch {
      // The browser forbids storage, so the draft lasts only as long as the page.
    }
  }

  /** @returns {string | null} */
  function loadDraft() {
    try {
      return sessionStorage.getItem(DRAFT_KEY);
    } catch {
      return null;
    }
  }

  /**
   * Shows the content of a fetched page, and tells live.js so with the event `pagereplaced`.
   * @param {Document} page
   */
  function replacePage(page) {
    // `DOMParser` parses as if scripts were disabled, which would show `<noscript>` content.
    for (const element of page.querySelectorAll("noscript")) element.remove();

    shownAddress = location.pathname + location.search;
    document.title = page.title;
    // live.js takes the server's time from `data-now`.
    document.documentElement.dataset.now = page.documentElement.dataset.now ?? "";
    document.querySelector(".host").replaceWith(page.querySelector(".host"));
    main().replaceWith(page.getElementById("main"));
    document.dispatchEvent(new Event("pagereplaced"));
  }

  /**
   * Fetches a page repeatedly until the store is back.
   * @param {string} address
   * @returns {Promise<Document>}
   */
  async function pollUntilAvailable(address) {
    for (;;) {
      await sleepWithJitter(OUTAGE_POLL_MS);
      const result = await fetchPage(address);
      if (result?.page.getElementById("main") && ![503, 504].includes(result.response.status)) return result.page;
    }
  }

  /**
   * Shows a page in place of this one, without disturbing a visitor who is typing.
   * @param {Document} page
   */
  function replacePageKeepingForm(page) {
    const input = nameField();
    const hadFocus = document.activeElement === input;
    if (input) page.getElementById("name")?.form.replaceWith(input.form);
    replacePage(page);
    if (hadFocus) input.focus();
  }

  /**
   * Tells a visitor who edits a waiting name that the page will not send it automatically.
   * @param {HTMLElement} outage The notice that promises to finish the registration.
   */
  function explainEdits(outage) {
    const input = nameField();
    const promise = outage.querySelector(".with-script");

    const explain = () => {
      const isEdited = input.value !== input.defaultValue;
      if (!outage.isConnected || pendingSubmission) return;
      promise.hidden = isEdited;
      showNotice(input.form, isEdited ? "You have edited the name. Press Register to send it." : "");
    };
    input.addEventListener("input", explain);
    explain();
  }

  /**
   * Waits on the outage page until the store is back. Then resends the form, or shows the page.
   * @param {boolean} isRegistering Whether the visitor has already sent the name in the form.
   */
  async function resumeAfterOutage(isRegistering) {
    for (const element of document.querySelectorAll(".with-script")) element.hidden = false;
    if (document.activeElement === document.body) nameField()?.focus();

    const address = isRegistering ? document.querySelector(".brand").href : location.href;
    const mainBeforeWaiting = main();
    const page = await pollUntilAvailable(address);
    // The visitor has submitted the form meanwhile, and its response takes precedence.
    if (pendingSubmission || main() !== mainBeforeWaiting) return;

    // Resend the name only if it is unchanged, because an edited name may be unfinished.
    if (isRegistering && nameField().value === nameField().defaultValue) return submit(nameField().form);
    history.replaceState(null, "", address);
    replacePageKeepingForm(page);
  }

  function initialize() {
    // Browsers put the caret before a name that the server has filled in, but visitors correct a
    // name at its end.
    const input = nameField();
    if (input?.autofocus && input.value === input.defaultValue) input.setSelectionRange(input.value.length, input.value.length);

    const outage = document.getElementById("outage");
    if (!outage) return;

    const isRegistering = "registering" in outage.dataset;
    resumeAfterOutage(isRegistering);
    if (isRegistering) explainEdits(outage);
  }

  /** @param {HTMLFormElement} form */
  function submit(form) {
    const name = nameField().value;
    // Text that is typed before the response may be meant as a correction of the pending name, of
    // which it is then only a fragment. The visitor must see it before it is registered.
    if (pendingSubmission && pendingSubmission.name !== name && heldName !== name) {
      heldName = name;
      return showNotice(form, `“${pendingSubmission.name}” is still on its way. Press Register again to send “${name}”.`);
    }

    heldName = null;
    saveDraft(null);
    // Starting over at every press of the button could discard every response on a slow link.
    if (pendingSubmission?.name === name) return;

    if (!pendingSubmission) earlierOutcomes = [];
    pendingSubmission = { name };
    showEarlierOutcomes();
    showNotice(form, "");
    setTimeout(showWaiting, NOTICE_AFTER_MS, form, pendingSubmission);
    send(form, pendingSubmission);
  }

  // A reload keeps a draft, or else a name that is not confirmed yet, with its ticket.
  function restoreAfterReload() {
    const input = nameField();
    if (!input) return;

    if (history.state?.action) input.form.action = history.state.action;
    // The visitor may have begun to type before this script arrived.
    if (input.value !== input.defaultValue) return saveDraft(input.value);

    // A page that offers a name, such as that of a lookup, is not about the draft.
    const draft = input.defaultValue ? null : loadDraft();
    hasDraft = draft !== null;
    input.value = draft ?? history.state?.name ?? input.value;
    if (hasDraft && history.state?.name) reportEarlierOutcome(unconfirmedText(history.state.name));
  }

  document.addEventListener("submit", (event) => {
    if (event.target !== nameField()?.form) return;
    event.preventDefault();

    submit(event.target);
    if (hasDraft) return;
    // The next name replaces this one, instead of being appended to it.
    nameField().setSelectionRange(0, nameField().value.length);
    isSelectedBySubmit = true;
  });

  document.addEventListener("beforeinput", ({ target, inputType }) => {
    if (target !== nameField() || !isSelectedBySubmit) return;
    // Backspace begins a correction, so it must not erase the whole name.
    const isAllSelected = target.selectionEnd - target.selectionStart === target.value.length;
    if (isAllSelected && inputType === "deleteContentBackward") target.setSelectionRange(target.value.length, target.value.length);
  });

  document.addEventListener("input", (event) => {
    if (event.target !== nameField()) return;
    isSelectedBySubmit = false;
    saveDraft(event.target.value);
  });

  // `showResult` adds history entries without a navigation, so going back must load the page.
  addEventListener("popstate", () => {
    if (location.pathname + location.search !== shownAddress) location.reload();
  });

  restoreAfterReload();
  initialize();
})();
