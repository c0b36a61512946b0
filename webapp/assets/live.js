// Keeps the names on a page up to date, and shows times in the visitor's locale. Without this script, changes appear
// when the page is reloaded.
"use strict";

(() => {
  // With this many rows, the list is loaded again, because a page can be open for days.
  const ROWS_MAX = 200;
  const RETRY_MS = 2000;
  const REFRESH_PAUSE_MS = 1000;
  const ANSWER_WITHIN_MS = 10_000;
  const AGES_MS = 5000;
  // A screen reader that announced every name of a busy list could say nothing else.
  const NEWS_PAUSE_MS = 30_000;
  const LOCAL_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
  // The path below which a proxy serves the app.
  const PREFIX = document.documentElement.dataset.prefix ?? "";

  let source = null;
  let timer = null;
  let after = null;
  let isLoading = false;
  // Whether the page has been without a connection since it was loaded. The store may have been
  // restored meanwhile, and then `after` no longer identifies what the page shows.
  let wasDisconnected = false;
  let refreshedAt = -Infinity;
  // Whether the list lacks new names, because making room for them would have removed the focused row.
  let isBehind = false;
  let clock = { server: Date.now(), steady: performance.now(), wall: Date.now() };
  let newsAt = -Infinity;
  let unannounced = 0;
  let connectedAt = performance.now();

  const main = () => document.getElementById("main");
  const rows = () => [...main().querySelectorAll("tbody tr")];
  const timeOf = (row) => row.querySelector("time").dateTime;
  const linkOf = (row) => row.querySelector("a").getAttribute("href");

  function stop() {
    clearTimeout(timer);
    source?.close();
    source = null;
  }

  function later(what, ms) {
    stop();
    timer = setTimeout(what, ms);
  }

  function listen() {
    stop();
    wasDisconnected ||= document.hidden;
    // Browsers limit the connections to a site, so hidden pages have none.
    if (document.hidden || after === null || isLoading) return;
    source = new EventSource(PREFIX + "/events?after=" + encodeURIComponent(after));
    source.addEventListener("names", (event) => {
      const template = document.createElement("template");
      template.innerHTML = event.data;
      for (const link of template.content.querySelectorAll("a")) link.setAttribute("href", PREFIX + link.getAttribute("href"));
      if (add([...template.content.querySelectorAll("tr")])) after = event.lastEventId;
      else refresh();
    });
    source.addEventListener("open", () => {
      showConnection();
      if (wasDisconnected) refresh();
    });
    source.addEventListener("missed", refresh);
    // The browser reconnects after a lost connection, but not after an error response.
    source.addEventListener("error", () => {
      wasDisconnected = true;
      if (source?.readyState === EventSource.CLOSED) later(listen, RETRY_MS);
    });
  }

  // Puts a new name at the top of the first page. Returns false if only the server knows what to show.
  function add([row, ...others]) {
    const list = document.getElementById("list");
    const total = document.getElementById("total");
    const shown = rows();
    if (!total || !row || others.length > 0 || shown.length === 0 || timeOf(row) <= timeOf(shown[0])) return false;
    if (shown.some((other) => linkOf(other) === linkOf(row))) return false;
    if (shown.length < ROWS_MAX) shown[0].before(row);
    else if (list.contains(document.activeElement)) isBehind = true;
    else return false;
    total.dataset.total = Number(total.dataset.total) + 1;
    localize(list);
    unannounced += 1;
    announce();
    return true;
  }

  function refresh() {
    if (after !== null && !isLoading) later(load, refreshedAt + REFRESH_PAUSE_MS - performance.now());
  }

  async function load() {
    isLoading = true;
    const shown = main();
    const page = await currentPage();
    isLoading = false;
    // The form has replaced the page in the meantime.
    if (main() !== shown) return listen();
    refreshedAt = performance.now();
    if (!page) return later(load, RETRY_MS);
    setClock(page);
    localize(page);
    const before = rows();
    keepingFocus(() => patch(main(), page.getElementById("main")));
    unannounced += rows().filter((row) => !before.includes(row)).length;
    announce();
    isBehind = false;
    wasDisconnected = false;
    after = main().dataset.revision;
    listen();
  }

  // Null during an outage, and from an instance of an earlier release, which would list deleted names.
  async function currentPage() {
    try {
      const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(ANSWER_WITHIN_MS) });
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      return page.querySelector("#main[data-revision]") ? page : null;
    } catch {
      return null;
    }
  }

  // Changes only what differs, so that typed text, the focus and a screen reader's position stay.
  function patch(shown, fresh) {
    if (shown.matches("form") || shown.isEqualNode(fresh)) return;
    for (const { name, value } of fresh.attributes) shown.setAttribute(name, value);
    if (!shown.matches("main, section, div, nav, dl, table, tbody, tr")) return shown.replaceChildren(...fresh.childNodes);
    const unused = [...shown.children];
    const wanted = [...fresh.children].map((child) => {
      const at = unused.findIndex((other) => identity(other) === identity(child));
      if (at < 0) return child;
      const [kept] = unused.splice(at, 1);
      patch(kept, child);
      return kept;
    });
    // A form in which the visitor has typed stays, even if its name is no longer available.
    for (const child of unused) if (!isEditedForm(child)) child.remove();
    wanted.forEach((child, at) => {
      if (shown.children[at] !== child) shown.insertBefore(child, shown.children[at] ?? null);
    });
  }

  /** @param {Element} element */
  function isEditedForm(element) {
    const input = element.matches("form") ? element.querySelector("input") : null;
    return input !== null && input.value !== input.defaultValue;
  }

  function identity(element) {
    if (element.matches("tbody tr")) return `${linkOf(element)} ${timeOf(element)}`;
    return [element.tagName, element.id, element.className, element.rel].join();
  }

  // If the focused element disappears, the focus goes to the row in its place instead of the top of the page.
  function keepingFocus(change) {
    const focused = document.activeElement;
    const at = rows().findIndex((row) => row.contains(focused));
    change();
    if (document.activeElement === focused) return;
    const neighbor = at < 0 ? null : (rows()[at] ?? rows().at(-1))?.querySelector("a");
    (focused.isConnected ? focused : (neighbor ?? main())).focus({ preventScroll: true });
  }

  function announce() {
    if (unannounced === 0 || performance.now() - newsAt < NEWS_PAUSE_MS) return;
    const text = `${unannounced.toLocaleString()} more ${unannounced === 1 ? "name" : "names"} in the list`;
    document.getElementById("news")?.replaceChildren(text);
    newsAt = performance.now();
    unannounced = 0;
  }

  // Ages count from the server's time, because the visitor's clock may be wrong.
  function setClock(page) {
    const server = Date.parse(page.documentElement.dataset.now);
    if (server) clock = { server, steady: performance.now(), wall: Date.now() };
  }

  function write(element, text) {
    if (element.textContent !== text) element.textContent = text;
  }

  function localize(root) {
    const now = clock.server + performance.now() - clock.steady;
    for (const element of root.querySelectorAll(".ago, .at")) {
      const exact = element.closest("time")?.dateTime;
      const at = Date.parse(exact);
      if (Number.isNaN(at)) continue;
      if (!element.title) element.title = exact;
      write(element, element.matches(".ago") ? age((now - at) / 1000) : LOCAL_TIME.format(at));
    }
    const total = root.querySelector("#total");
    if (total) write(total, `${Number(total.dataset.total).toLocaleString()} registered, newest first`);
  }

  function age(seconds) {
    const units = [[31_536_000, "year"], [2_592_000, "month"], [86_400, "day"], [3_600, "hour"], [60, "minute"], [5, "second"]];
    const [length, unit] = units.find(([length]) => seconds >= length) ?? [];
    if (!unit) return "just now";
    const count = Math.floor(seconds / (unit === "second" ? 1 : length));
    return `${count} ${unit}${count === 1 ? "" : "s"} ago`;
  }

  function showConnection() {
    if (document.hidden || after === null || source?.readyState === EventSource.OPEN) connectedAt = performance.now();
    const isLost = performance.now() - connectedAt > ANSWER_WITHIN_MS;
    const notice = document.getElementById("offline");
    // During an upgrade, the page may come from an earlier release.
    if (notice) write(notice, isLost ? "The connection was lost, so this page may be out of date. Retrying." : "");
  }

  function tick() {
    showConnection();
    // The two clocks part when the computer sleeps or its clock is set. Only the server can tell which it was.
    const drift = Date.now() - clock.wall - (performance.now() - clock.steady);
    const hasLeftList = isBehind && !document.getElementById("list")?.contains(document.activeElement);
    if (!document.hidden && (Math.abs(drift) > AGES_MS || hasLeftList)) refresh();
    localize(document);
    announce();
  }

  function begin() {
    setClock(document);
    localize(document);
    wasDisconnected = false;
    after = document.querySelector("[data-revision]")?.dataset.revision ?? null;
    listen();
  }

  setInterval(tick, AGES_MS);
  document.addEventListener("visibilitychange", listen);
  // A page that the browser restores from its back/forward cache has no connection.
  addEventListener("pageshow", (event) => event.persisted && listen());
  document.addEventListener("pagereplaced", begin);
  addEventListener("pagehide", () => {
    wasDisconnected = true;
    stop();
  });
  begin();
})();
