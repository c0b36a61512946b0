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

setInterval(async () => {
  // Do not take away what somebody has selected.
  if (document.hidden || !getSelection().isCollapsed) return;
  try {
    const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(2000) });
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    update(document.querySelector("main"), page.querySelector("main"));
    document.body.classList.remove("lost");
  } catch {
    document.body.classList.add("lost");
  }
}, 2000);
