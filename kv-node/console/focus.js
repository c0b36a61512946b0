// Keyboard focus on pages that have long lists, and that change while they are in use.

const CONTROLS_SELECTOR = "a, button:not([role=menuitem]), summary";

/**
 * Makes a list a single Tab stop, so that Tab need not step through all its items. The arrow keys,
 * Home and End move inside it.
 * @param {HTMLElement} list
 * @returns {HTMLElement} the list
 */
export function oneTabStop(list) {
  let lastFocused = null;

  function updateTabStop() {
    const controls = [...list.querySelectorAll(CONTROLS_SELECTOR)];
    if (controls.includes(document.activeElement)) lastFocused = document.activeElement;
    const tabStop = controls.includes(lastFocused) ? lastFocused : controls[0];
    for (const control of controls) control.tabIndex = control === tabStop ? 0 : -1;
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

  const controls = [...event.currentTarget.querySelectorAll(CONTROLS_SELECTOR)].filter((control) => control.checkVisibility());
  const index = controls.indexOf(event.target);
  const nextIndex = { ArrowDown: index + 1, ArrowUp: index - 1, Home: 0, End: controls.length - 1 }[event.key];
  if (nextIndex === undefined) return;

  event.preventDefault();
  controls[nextIndex]?.focus();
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
  let focusPath = [];

  function restoreFocus() {
    const active = document.activeElement;
    if (!focusPath.length || dialog.open) return;
    const isFocusLost = active === document.body || !active.checkVisibility();
    if (isFocusLost) focusOn(nextFocusTarget(focusPath));
  }

  // Whether a mutation has hidden or removed the focused element or one of its ancestors.
  const affectsFocus = ({ target, removedNodes }) => (target.hidden ? [target] : [...removedNodes]).some((node) => focusPath.includes(node));
  new MutationObserver((changes) => changes.some(affectsFocus) && restoreFocus()).observe(root, { childList: true, subtree: true, attributeFilter: ["hidden"] });
  dialog.addEventListener("close", restoreFocus);
  root.addEventListener("focusin", (event) => {
    focusPath = event.composedPath().filter((node) => node instanceof Element);
  });
}

const labelOf = (element) => element.getAttribute("aria-label") ?? element.textContent;

/**
 * The element itself if it is still shown, else its replacement, else its nearest visible
 * ancestor. A replacement has the same tag and label.
 */
function nextFocusTarget(focusPath) {
  const [previouslyFocused] = focusPath;
  const nearestVisible = focusPath.find((element) => element.checkVisibility());
  if (nearestVisible === previouslyFocused) return previouslyFocused;

  const candidates = [...nearestVisible.querySelectorAll(previouslyFocused.localName)];
  return candidates.find((element) => labelOf(element) === labelOf(previouslyFocused) && element.checkVisibility()) ?? nearestVisible;
}
