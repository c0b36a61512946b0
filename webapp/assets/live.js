// Adds new names to the first page as they are registered. Without this script, they appear when the page is
// reloaded.
"use strict";

(() => {
  // With this many rows, the list is loaded again, because a page can be open for days.
  const ROWS_MAX = 200;
  const RETRY_MS = 2000;
  const AGES_MS = 5000;

  let source = null;
  let timer = null;
  let after = null;

  const list = () => document.getElementById("list");

  function stop() {
    clearTimeout(timer);
    if (source) source.close();
    source = null;
  }

  function again(what) {
    stop();
    timer = setTimeout(what, RETRY_MS);
  }

  function listen() {
    stop();
    // Browsers limit the connections to a site, so hidden pages have none.
    if (document.hidden || after === null) return;
    source = new EventSource("/events?after=" + encodeURIComponent(after));
    source.addEventListener("names", (event) => {
      after = event.lastEventId;
      show(event.data);
    });
    source.addEventListener("missed", refresh);
    // The browser reconnects after a lost connection, but not after an error response.
    source.addEventListener("error", () => {
      if (source && source.readyState === EventSource.CLOSED) again(listen);
    });
  }

  function show(rows) {
    const body = list().querySelector("tbody");
    if (!body || body.rows.length >= ROWS_MAX) return refresh();
    const fragment = document.createElement("template");
    fragment.innerHTML = rows;
    const total = document.getElementById("total");
    if (total) {
      total.dataset.total = Number(total.dataset.total) + fragment.content.querySelectorAll("tr").length;
      total.textContent = `${total.dataset.total} registered, newest first`;
    }
    body.prepend(fragment.content);
  }

  // Replaces only the list with the current one, so that the input field keeps its text.
  async function refresh() {
    stop();
    try {
      const answer = await fetch("/", { headers: { accept: "text/html" } });
      if (!answer.ok) return again(refresh);
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      list().replaceWith(document.adoptNode(page.getElementById("list")));
      begin();
    } catch {
      again(refresh);
    }
  }

  function begin() {
    after = list()?.dataset.revision ?? null;
    listen();
  }

  // The server says how long ago a name was registered when it sends the page.
  function ages() {
    for (const time of document.querySelectorAll("time[datetime]")) {
      const ago = time.querySelector(".ago");
      if (ago) ago.textContent = span((Date.now() - Date.parse(time.dateTime)) / 1000);
    }
  }

  function span(seconds) {
    const units = [[31_536_000, "year"], [2_592_000, "month"], [86_400, "day"], [3_600, "hour"], [60, "minute"], [5, "second"]];
    const [length, unit] = units.find(([length]) => seconds >= length) ?? [];
    if (!unit) return "just now";
    const count = Math.floor(seconds / (unit === "second" ? 1 : length));
    return `${count} ${unit}${count === 1 ? "" : "s"} ago`;
  }

  setInterval(ages, AGES_MS);
  document.addEventListener("visibilitychange", listen);
  // A page that the browser restores from its back/forward cache has no connection.
  addEventListener("pageshow", (event) => event.persisted && listen());
  document.addEventListener("recovered", begin);
  addEventListener("pagehide", stop);
  begin();
})();
