// Requests to the library's services, and the messages shown for their errors. The files in ../src
// describe the API.

/** Longer than the balancer waits for a service, so that its answer arrives first. */
const TIMEOUT_MS = 30_000;
const UNKNOWN_OUTCOME = "There was no answer, so this may or may not have worked. It is safe to try again.";

/**
 * A request that did not succeed. `field` names the part of it that is wrong, if that is known.
 * `status` is set if the service itself has refused the request.
 * `isOutcomeUnknown` means that the request may have taken effect nevertheless.
 */
export class RequestError extends Error {
  constructor(message, { field, status, isOutcomeUnknown = false } = {}) {
    super(message);
    Object.assign(this, { field, status, isOutcomeUnknown });
  }
}

/** For `catch`: resolves to undefined if the service says that something does not exist. */
export function ignoreNotFound(problem) {
  if (problem.status !== 404) throw problem;
}

/** The librarians' password is kept until the tab is closed. A header can contain only ASCII. */
export const setPassword = (password) => sessionStorage.setItem("password", encodeURIComponent(password));

/** A new `Idempotency-Key`. Like the services' own IDs, it begins with the time, so lists stay in order. */
export function newKey() {
  const random = [...crypto.getRandomValues(new Uint8Array(8))].map((byte) => byte.toString(16).padStart(2, "0"));
  return serverTime.toString(16).padStart(11, "0") + random.join("");
}

const toSentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/**
 * The time of the latest response by the server's clock, because the visitor's clock may be wrong.
 */
export let serverTime = Date.now();

/** Resolves to the JSON of the response. Throws a `RequestError`. */
export async function send(method, path, body, extraHeaders) {
  const headers = { accept: "application/json", ...(body && { "content-type": "application/json" }), ...extraHeaders };
  const password = sessionStorage.getItem("password");
  if (password) headers.authorization = `Bearer ${password}`;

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
  const resource = path === "/login" ? "users" : path.split(/[/?]/)[1];
  if (value.outcome || !value.error) throw new RequestError(`The service for ${resource} is not available.`);
  throw new RequestError(toSentence(value.error), { field: value.field, status: response.status });
}

/** How long a cached name is used before it is fetched again, because it may have been corrected. */
const NAME_AGE_MAX_MS = 15_000;

/** Names of users and titles of books, by ID: the `text`, and the `time` at which it was read. */
export const names = { users: new Map(), books: new Map() };

/** Caches the names in a list, and returns the list. `kind` is "users" or "books". */
export function cacheNames(kind, list) {
  for (const item of list) names[kind].set(item.user_id ?? item.book_id, { text: item.name ?? item.title, time: performance.now() });
  return list;
}

/** Fetches the names of these IDs, unless they have been cached recently. */
export async function fetchMissingNames(kind, ids) {
  const isFresh = (id) => performance.now() - names[kind].get(id)?.time < NAME_AGE_MAX_MS;
  const fetchName = async (id) => cacheNames(kind, [await send("GET", `/${kind}/${encodeURIComponent(id)}`)]);
  // A book may have been returned and removed since its loan was read.
  await Promise.all([...new Set(ids)].filter((id) => !isFresh(id)).map((id) => fetchName(id).catch(ignoreNotFound)));
}
