// Updates the page every two seconds without moving it. Without scripts, the browser reloads it.
"use strict";

// Changes only what differs, so that links keep the focus, tables stay scrolled, and no click is lost.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!fresh.cloneNode().isEqualNode(old.cloneNode())) {
    old.replaceWith(fresh);
    return;
  }
  const [olds, freshes] = [[...old.childNodes], [...fresh.childNodes]];
  olds.forEach((child, at) => (at < freshes.length ? update(child, freshes[at]) : child.remove()));
  old.append(...freshes.slice(olds.length));
}

const notice = document.createElement("p");
notice.id = "stale";
notice.setAttribute("role", "status");
document.body.append(notice);

// Screen readers read a text again whenever it is set.
function tell(text) {
  if (notice.textContent !== text) notice.textContent = text;
}

// Rows are matched by position, so a link is replaced when a service above it appears or disappears.
function refocus(link) {
  if (!link || link.isConnected) return;
  const links = [...document.links];
  (links.find(({ href }) => href === link.href) ?? links[0]).focus({ preventScroll: true });
}

setInterval(async () => {
  if (document.hidden) return;
  // Do not take away what somebody has selected.
  if (!getSelection().isCollapsed) return tell("Updates are paused while text is selected.");
  try {
    const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(2000) });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    const focused = document.activeElement.closest("a");
    update(document.querySelector("main"), page.querySelector("main"));
    refocus(focused);
    document.body.classList.remove("lost");
    tell("");
  } catch {
    document.body.classList.add("lost");
    tell("The balancer is not responding, so this page is out of date. Retrying.");
  }
}, 2000);
