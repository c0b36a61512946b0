// Sends the form until a web app answers, and resumes after an outage of the store.
//
// The response replaces the content of the page. A navigation would end on the browser's own error
// page if the balancer were restarting at that moment.
//
// In the form's address, `ticket` is the idempotency key of a submission, and `unsure` tells the
// app that an earlier attempt may have stored the name.

(() => {
  const OUTAGE_POLL_MS = 1000;
  const RESPONSE_TIMEOUT_MS = 20_000;
  const RESEND_MIN_MS = 100;
  const RESEND_MAX_MS = 2000;
  const NOTICE_AFTER_MS = 1000;

  const nameField = () => document.getElementById("name");
  const main = () => document.getElementById("main");

  // The `AbortController` of the submission that is being sent. A new submission cancels it.
  let pendingSubmission = null;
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
   * @returns {string}
   */
  function beginAttempt(form) {
    const address = new URL(form.action);
    // During an upgrade, the page may come from a release that leaves the ticket to this script.
    if (!address.searchParams.has("ticket")) {
      const randomNumbers = crypto.getRandomValues(new BigUint64Array(2));
      address.searchParams.set("ticket", Array.from(randomNumbers, (number) => number.toString(16)).join(""));
    }

    const attemptAddress = address.href;
    address.searchParams.set("unsure", "1");
    form.action = address.href;
    history.replaceState({ name: nameField().value, action: form.action }, "");
    return attemptAddress;
  }

  /**
   * Sends a form until the app answers. The ticket lets the app recognize an entry that an earlier
   * attempt has stored.
   * @param {HTMLFormElement} form
   * @param {AbortSignal} signal
   */
  async function send(form, signal) {
    const body = new URLSearchParams(new FormData(form));

    for (let delayMs = RESEND_MIN_MS; !signal.aborted; delayMs = Math.min(delayMs * 1.5, RESEND_MAX_MS)) {
      const result = await fetchPage(beginAttempt(form), { method: "POST", body });
      if (signal.aborted) return;
      // Only the pages of the app have this element. Other responses come from a proxy.
      if (result?.page.getElementById("main")) return showResult(result.response, result.page);
      // Resending does not help if a proxy asks for a login, for example, so the browser shows that
      // response.
      if (result && result.response.status < 500 && result.response.status !== 429) return form.submit();
      await sleepWithJitter(delayMs);
    }
  }

  /** @param {HTMLFormElement} form */
  function showWaiting(form) {
    const notice = form.querySelector(".sending");
    // The response has already arrived, and replaced the form.
    if (!notice?.isConnected) return;

    // Hide the confirmation of the previous name, which could be mistaken for that of this one.
    document.getElementById("confirmation")?.toggleAttribute("hidden", true);
    notice.className = "sending notice waiting";
    notice.textContent = "Not confirmed yet. Leave this page open: it keeps trying.";
  }

  /**
   * @param {Response} response
   * @param {Document} page
   */
  function showResult(response, page) {
    pendingSubmission = null;
    // The name and ticket that are saved for a reload are needed only while the outcome is
    // unknown, which the page marks with `data-registering`.
    if (!page.querySelector("[data-registering]")) history.replaceState(null, "");
    if (response.redirected) history.pushState(null, "", response.url);

    replacePage(page);
    nameField()?.focus();
    // Screen readers announce a new page only after a navigation, so the title of an error goes
    // into the live region `#news`. A confirmation is read out with the field that has the focus.
    if (!response.ok) document.getElementById("news")?.replaceChildren(page.title);
    initialize();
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
    const notice = input.form.querySelector(".sending");

    input.addEventListener("input", () => {
      const isEdited = input.value !== input.defaultValue;
      // The notice is a live region, so it must not change with every key.
      if (!outage.isConnected || promise.hidden === isEdited) return;
      promise.hidden = isEdited;
      notice.className = isEdited ? "sending notice waiting" : "sending";
      notice.textContent = isEdited ? "You have edited the name. Press Register to send it." : "";
    });
  }

  /**
   * Waits on the outage page until the store is back. Then resends the form, or shows the page.
   * @param {boolean} isRegistering Whether the visitor has already sent the name in the form.
   */
  async function resumeAfterOutage(isRegistering) {
    for (const element of document.querySelectorAll(".with-script")) element.hidden = false;
    if (document.activeElement === document.body) nameField()?.focus();

    const address = isRegistering ? "/" : location.href;
    const mainBeforeWaiting = main();
    const page = await pollUntilAvailable(address);
    // The visitor has submitted the form meanwhile, and its response takes precedence.
    if (pendingSubmission || main() !== mainBeforeWaiting) return;

    // Resend the name only if it is unchanged, because an edited name may be unfinished.
    if (isRegistering && nameField().value === nameField().defaultValue) return nameField().form.requestSubmit();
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
    if (isRegistering) explainEdits(outage);
    resumeAfterOutage(isRegistering);
  }

  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form !== nameField()?.form) return;
    event.preventDefault();

    pendingSubmission?.abort();
    pendingSubmission = new AbortController();
    setTimeout(showWaiting, NOTICE_AFTER_MS, form);
    send(form, pendingSubmission.signal);
  });

  // `showResult` adds history entries without a navigation, so going back must load the page.
  addEventListener("popstate", () => {
    if (location.pathname + location.search !== shownAddress) location.reload();
  });

  // A reload keeps a name that is not confirmed yet, and its ticket.
  if (history.state?.action && nameField()) {
    nameField().value = history.state.name;
    nameField().form.action = history.state.action;
  }
  initialize();
})();
