// Browsers open at most six HTTP/1.1 connections to a server, for all tabs together. A hidden tab
// must therefore hold none, and open its streams again when it is shown.

/**
 * Resolves at once in a visible tab, and otherwise when the tab is shown.
 * @type {() => Promise<void>}
 */
export async function untilVisible() {
  while (document.hidden) await new Promise((done) => document.addEventListener("visibilitychange", done, { once: true }));
}

/**
 * A controller that aborts when the tab is hidden, or when `parent` aborts. The caller must abort it
 * after use, which removes its listeners.
 * @type {(parent?: AbortSignal) => AbortController}
 */
export function abortWhenHidden(parent) {
  const controller = new AbortController();
  const { signal } = controller;
  document.addEventListener("visibilitychange", () => document.hidden && controller.abort(), { signal });
  parent?.addEventListener("abort", () => controller.abort(), { signal });
  if (parent?.aborted) controller.abort();
  return controller;
}
