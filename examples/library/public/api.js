// Requests to the library's services, and the messages shown for their errors. The files in ../src
// describe the API.

/** Longer than the balancer waits for a service, so that its answer arrives first. */
const TIMEOUT_MS = 30_000;
const UNKNOWN_OUTCOME = "There was no answer, so this may or may not have worked. Check before you try again.";

/**
 * A request that did not succeed. `field` names the part of it that is wrong, if that is known.
 * `isOutcomeUnknown` means that the request may have taken effect nevertheless.
 */
export class RequestError extends Error {
  constructor(message, { field, isOutcomeUnknown = false } = {}) {
    super(message);
    Object.assign(this, { field, isOutcomeUnknown });
  }
}

const toSentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/**
 * The time of the latest response by the server's clock, because the visitor's clock may be wrong.
 */
export let serverTime = Date.now();

/** Resolves to the JSON of the response. Throws a `RequestError`. */
export async function send(method, path, body) {
  const headers = { accept: "application/json", ...(body && { "content-type": "application/json" }) };
  let response, value;
  try {
    response = await fetch(path, { method, headers, body: JSON.stringify(body), cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    value = response.status === 204 ? null : await response.json();
  } catch {
    throw method === "GET" ? new RequestError("The library cannot be reached.") : new RequestError(UNKNOWN_OUTCOME, { isOutcomeUnknown: true });
  }

  serverTime = Date.parse(response.headers.get("date")) || Date.now();
  if (response.ok) return value;

  if (method !== "GET" && (value.outcome === "unknown" || response.status === 504)) throw new RequestError(UNKNOWN_OUTCOME, { isOutcomeUnknown: true });
  // An error with an `outcome` field comes from the balancer: the service has not answered.
  const resource = path.split(/[/?]/)[1];
  if (value.outcome || !value.error) throw new RequestError(`The service for ${resource} is not available.`);
  throw new RequestError(toSentence(value.error), { field: value.field });
}

/** Names of users and titles of books, by ID. They never change. */
export const names = { users: new Map(), books: new Map() };

/** Caches the names in a list, and returns the list. `kind` is "users" or "books". */
export function cacheNames(kind, list) {
  for (const item of list) names[kind].set(item.user_id ?? item.book_id, item.name ?? item.title);
  return list;
}

/** Fetches the names of these IDs that are not cached yet. */
export async function fetchMissingNames(kind, ids) {
  const missing = [...new Set(ids)].filter((id) => !names[kind].has(id));
  await Promise.all(missing.map(async (id) => cacheNames(kind, [await send("GET", `/${kind}/${encodeURIComponent(id)}`)])));
}
