// Shows changed goods on an open page, and keeps the visitor's exact place after Add to cart. The shop also works without it.
"use strict";

const RETRY_MS = 2000;
const TIMEOUT_MS = 10_000;

let source = null;
let newest = null;

// Browsers allow only a few connections to a site, so hidden pages have none.
function listen() {
  source?.close();
  source = document.hidden ? null : new EventSource("/events");
  source?.addEventListener("goods", refresh);
  // Changes may have been missed while there was no connection.
  source?.addEventListener("open", refresh);
  // The browser reconnects after a lost connection, but not after an error response.
  source?.addEventListener("error", ({ target }) => target.readyState === EventSource.CLOSED && setTimeout(listen, RETRY_MS));
}

// Tries, with growing pauses, until the goods are shown or a newer event takes over.
async function refresh(event) {
  newest = event;
  for (let pause = 50; newest === event && !document.hidden; pause = Math.min(2 * pause, 5000)) {
    const fresh = await load(event.data).catch(() => null);
    if (fresh && newest === event && show(fresh)) return;
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

async function load(version) {
  const url = new URL(location.href);
  // The request may go to another instance, which refuses it until it has seen the same change.
  for (const [name, revision] of new URLSearchParams(version)) url.searchParams.set(name, revision);
  const answer = await fetch(url, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
  return new DOMParser().parseFromString(await answer.text(), "text/html").getElementById("goods");
}

function show(fresh) {
  const old = document.getElementById("goods");
  if (old.innerHTML === fresh.innerHTML) return true;
  // A button must not be replaced while it is held down.
  if (old.matches(":active")) return false;
  const focused = old.querySelector("a:focus, button:focus")?.getAttribute("aria-label");
  const card = document.activeElement.closest("#goods li");
  if (old.querySelector("ul") && fresh.querySelector("ul")) updateCards(old.querySelector("ul"), [...fresh.querySelectorAll("li")]);
  else old.replaceWith(fresh);
  // People who use the keyboard keep their place.
  focusOn(focused);
  if (card && document.activeElement === document.body) focusNear(card);
  return true;
}

// Replaces only what has changed, so that other people's purchases do not move a screen reader's position.
function updateCards(list, cards) {
  const ids = new Set(cards.map(({ id }) => id));
  for (const card of [...list.children]) if (!ids.has(card.id)) card.remove();
  cards.forEach((fresh, at) => {
    const card = document.getElementById(fresh.id) ?? fresh;
    const parts = [...fresh.children];
    if (parts.length !== card.children.length) card.replaceChildren(...parts);
    parts.forEach((part, index) => part.isEqualNode(card.children[index]) || card.children[index].replaceWith(part));
    if (list.children[at] !== card) list.insertBefore(card, list.children[at] ?? null);
  });
}

// A product that has sold out has no button.
function focusNear(card) {
  const place = card.isConnected ? card : document.getElementById("goods");
  place.tabIndex = -1;
  place.focus({ preventScroll: true });
}

function focusOn(label) {
  for (const control of document.querySelectorAll("#goods [aria-label]")) {
    if (control.getAttribute("aria-label") === label) control.focus({ preventScroll: true });
  }
}

function notePlace({ target }) {
  if (!target.closest("#goods")) return;
  const label = target.querySelector("button").getAttribute("aria-label");
  sessionStorage.setItem("place", JSON.stringify({ top: scrollY, label }));
}

// The fragment of the address only brings the product into view.
function restorePlace() {
  const place = JSON.parse(sessionStorage.getItem("place"));
  sessionStorage.removeItem("place");
  if (!place || !location.hash) return;
  scrollTo(0, place.top);
  focusOn(place.label);
}

document.addEventListener("submit", notePlace);
addEventListener("pageshow", restorePlace);
document.addEventListener("visibilitychange", listen);
listen();
