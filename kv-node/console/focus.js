// Keyboard focus on pages that have long lists, and that change while somebody uses them.

const CONTROLS = "a, button:not([role=menuitem]), summary";

/**
 * Makes a list a single Tab stop, so that what follows it is within reach. The arrow keys, Home and
 * End move inside it.
 * @param {HTMLElement} list
 * @returns {HTMLElement} the list
 */
export function oneTabStop(list) {
  let current = null;

  function updateTabStop() {
    const controls = [...list.querySelectorAll(CONTROLS)];
    if (controls.includes(document.activeElement)) current = document.activeElement;
    const stop = controls.includes(current) ? current : controls[0];
    for (const control of controls) control.tabIndex = control === stop ? 0 : -1;
  }

  new MutationObserver(updateTabStop).observe(list, { childList: true, subtree: true });
  list.addEventListener("focusin", updateTabStop);
  list.addEventListener("keydown", moveFocus);
  list.setAttribute("aria-description", "Use the up and down arrow keys to move through the list");
  // With this attribute, style.css shows a hint about the keys while the list has the focus.
  list.dataset.arrows = "";
  return list;
}

function moveFocus(event) {
  // An open menu in the list uses the same keys.
  if (event.defaultPrevented || event.altKey || event.ctrlKey || event.metaKey) return;

  const controls = [...event.currentTarget.querySelectorAll(CONTROLS)].filter((control) => control.checkVisibility());
  const at = controls.indexOf(event.target);
  const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: controls.length - 1 }[event.key];
  if (next === undefined) return;

  event.preventDefault();
  controls[next]?.focus();
}

/**
 * Focuses an element without scrolling, even if it is not a control.
 * @param {HTMLElement} element
 */
export function focusOn(element) {
  // An element that cannot be focused also reports -1. Setting the attribute makes it focusable.
  if (element.tabIndex < 0) element.tabIndex = -1;
  element.focus({ preventScroll: true });
}

/**
 * Restores the focus when an update moves, replaces or hides its element. Otherwise a screen reader
 * would return to the top of the page.
 * @param {HTMLElement} root
 * @param {HTMLDialogElement} dialog the button that opened it may be gone when it closes
 */
export function guardFocus(root, dialog) {
  /** The element that last had the focus, and its ancestors at that time. */
  let path = [];

  function restoreFocus() {
    const active = document.activeElement;
    if (path.length && !dialog.open && (active === document.body || !active.checkVisibility())) focusOn(nextFocusTarget(path));
  }

  const affectsFocus = ({ target, removedNodes }) => (target.hidden ? [target] : [...removedNodes]).some((node) => path.includes(node));
  new MutationObserver((changes) => changes.some(affectsFocus) && restoreFocus()).observe(root, { childList: true, subtree: true, attributeFilter: ["hidden"] });
  dialog.addEventListener("close", restoreFocus);
  root.addEventListener("focusin", (event) => {
    path = event.composedPath().filter((node) => node instanceof Element);
  });
}

const labelOf = (element) => element.getAttribute("aria-label") ?? element.textContent;

/**
 * The element itself if it is still shown, else its replacement, else the nearest ancestor that is
 * left.
 */
function nextFocusTarget(path) {
  const [lost] = path;
  const nearest = path.find((element) => element.checkVisibility());
  if (nearest === lost) return lost;

  const candidates = [...nearest.querySelectorAll(lost.localName)];
  return candidates.find((element) => labelOf(element) === labelOf(lost) && element.checkVisibility()) ?? nearest;
}
