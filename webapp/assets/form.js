// Lets the form be sent twice without harm, and resumes after an outage of the store.

(() => {
  const PROBE_MS = 1000;
  const ANSWER_WITHIN_MS = 10_000;

  const field = () => document.getElementById("name");

  // With the same ticket, the app recognizes the first click's entry instead of reporting that the name is taken.
  let sent = null;
  document.addEventListener("submit", ({ target: form }) => {
    if (form !== field()?.form) return;
    const address = new URL(form.action);
    if (!address.searchParams.has("ticket")) {
      const halves = crypto.getRandomValues(new BigUint64Array(2));
      address.searchParams.set("ticket", Array.from(halves, (half) => half.toString(16)).join(""));
    }
    if (sent === field().value) address.searchParams.set("unsure", "1");
    sent = field().value;
    form.action = address;
  });

  /**
   * Loads a page again and again until the store is back.
   * @param {string} address
   * @returns {Promise<Document>}
   */
  async function whenAvailable(address) {
    for (;;) {
      // The random part keeps waiting visitors from all returning at once.
      await new Promise((resolve) => setTimeout(resolve, PROBE_MS * (1 + Math.random())));
      try {
        const answer = await fetch(address, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(ANSWER_WITHIN_MS) });
        const page = new DOMParser().parseFromString(await answer.text(), "text/html");
        if (![503, 504].includes(answer.status) && page.getElementById("main")) return page;
      } catch {
        // The outage may include the balancer.
      }
    }
  }

  /**
   * Shows a page in place of this one, without disturbing a visitor who is typing.
   * @param {Document} page
   */
  function show(page) {
    const input = field();
    const hadFocus = document.activeElement === input;
    if (input) page.getElementById("name")?.form.replaceWith(input.form);
    document.title = page.title;
    document.documentElement.dataset.now = page.documentElement.dataset.now ?? "";
    document.querySelector(".host").replaceWith(page.querySelector(".host"));
    document.getElementById("main").replaceWith(page.getElementById("main"));
    if (hadFocus) input.focus();
    document.dispatchEvent(new Event("recovered"));
  }

  /** @param {boolean} isRegistering Whether the visitor has already sent the name in the form. */
  async function recover(isRegistering) {
    for (const element of document.querySelectorAll(".with-script")) element.hidden = false;
    if (document.activeElement === document.body) field()?.focus();
    const address = isRegistering ? "/" : location.href;
    const page = await whenAvailable(address);
    if (sent !== null) return;
    // A name that was edited meanwhile may be unfinished.
    if (isRegistering && field().value === field().defaultValue) return field().form.requestSubmit();
    history.replaceState(null, "", address);
    show(page);
  }

  // Browsers put the caret before a name that the server has filled in, but visitors correct a name at its end.
  if (field()?.autofocus && field().value === field().defaultValue) field().setSelectionRange(field().value.length, field().value.length);

  const outage = document.getElementById("outage");
  if (outage) recover("registering" in outage.dataset);
})();
