// Requests to the node that served this page. Everything here is public API: see docs/how-to/console.md.

import { toBytes } from "./text.js";

/** The path below which a proxy serves the node, such as `/quorate`. Empty without one. */
export const PATH_PREFIX = new URL("..", import.meta.url).pathname.slice(0, -1);
/** How often a request is repeated after a login. */
const ATTEMPTS_MAX = 3;
/** The requests for which a user can log in without a leader. */
const DIAGNOSIS_PATH = /^\/v1\/cluster(\/(events|evidence|load|revisions))?$/;
/** The POST requests that a read-only page may send. All other requests, except GET, need editing to be enabled. */
const HARMLESS_POSTS = [
  // etcd's API also reads with POST.
  /^\/v3\/(kv\/range|watch|lease\/(leases|timetolive)|auth\/(status|(user|role)\/(get|list))|maintenance\/snapshot)$/,
  // A preview writes nothing.
  /^\/v1\/(undo|revert)\?.*&dry_run$/,
  // It writes a new key and deletes it again, so that newcomers can follow a write at once.
  /^\/v1\/cluster\/trace$/,
];

let isReadOnly = true;
let token = null;
/** Tokens expire after some minutes, so the credentials are kept until the page is closed. */
let credentials = null;
let isDeclined = false;
let ask = async () => null;

/** Sets how to ask for a login: `show(message)` resolves to a name and a password, or to null. */
export function onLogin(show) {
  ask = show;
}

/** Sets whether `request` refuses to send changes. */
export function setReadOnly(value) {
  isReadOnly = value;
}

/** Whether somebody has logged in. */
export const isLoggedIn = () => token !== null;

/** The user who has logged in with a password, if any. */
export const userName = () => credentials?.name;

/** Forgets the login. */
export function logOut() {
  token = credentials = null;
}

/** Replaces the token of a login without a leader, which hides what only root may see. Resolves to whether it did. */
export const completeLogin = async () => Boolean(token?.startsWith("diagnosis.")) && logIn(true);

/** Lets the page ask for a login again, after somebody has closed that dialog. */
export function allowLogin() {
  isDeclined = false;
}

/** An error response. */
export class Refused extends Error {
  constructor(status, { message, error, outcome } = {}) {
    super(message || error || `The server responded with status ${status}.`);
    this.status = status;
    this.name = error ?? "";
    // etcd's JSON has no outcome, but this text means that it is unknown.
    this.isUnknown = outcome === "unknown" || (outcome === undefined && (status === 504 || /request timed out/.test(this.message)));
  }
}

/** What some of etcd's errors mean for somebody who looks at the page. */
const MEANINGS = {
  "etcdserver: permission denied": "Permission denied: your roles do not allow this.",
  "etcdserver: no leader": "There is no leader now. Try again when one is elected.",
  "etcdserver: request timed out": "The request timed out. The cluster may have lost quorum.",
};

/** Why a request failed, for people. */
export const reason = (error) => (error instanceof Refused ? (MEANINGS[error.message] ?? error.message) : "The connection was lost.");

/** Whether the same request may succeed later, without a change by anybody. */
export const isTemporary = (error) => !(error instanceof Refused) || error.status >= 500 || error.status === 429;

/** Whether the user lacks a permission. */
export const isDenied = (error) => error.status === 403;

/** Whether a change may have been made despite this error. */
export const isUnknown = (error) => !(error instanceof Refused) || error.isUnknown;

/** Whether an error means that a login is needed. */
export const isAboutLogin = (refused) =>
  refused instanceof Refused && (refused.status === 401 || (refused.status === 400 && /user name is empty/.test(refused.message)));

async function send(method, path, { body, headers, signal } = {}) {
  const response = await fetch(PATH_PREFIX + path, {
    method,
    body,
    signal,
    headers: {
      // Other clients' requests are held during an outage, which the console has to show instead.
      "quorate-client": "console",
      ...(token && !path.endsWith("/authenticate") ? { authorization: token } : {}),
      ...headers,
    },
    cache: "no-store",
  });
  if (response.ok) return response;
  const text = await response.text();
  let problem = {};
  try {
    problem = JSON.parse(text);
  } catch {
    problem = { message: text.trim() };
  }
  throw new Refused(response.status, problem);
}

let asking = null;

/** Several requests can fail at once, but only one dialog is shown. */
function logIn(isForDiagnosis) {
  asking ??= authenticate(isForDiagnosis).finally(() => (asking = null));
  return asking;
}

/** Sends a request, and asks for a login if the cluster needs one. Throws `Refused` for an error response. */
export async function request(method, path, options) {
  const isHarmless = method === "GET" || (method === "POST" && HARMLESS_POSTS.some((pattern) => pattern.test(path)));
  if (isReadOnly && !isHarmless) throw new Refused(400, { message: "The page is read-only: enable editing first." });

  for (let attempt = 0; ; attempt++) {
    const used = token;
    try {
      return await send(method, path, options);
    } catch (error) {
      if (!isAboutLogin(error) || isDeclined || attempt === ATTEMPTS_MAX) throw error;
      // Another request may have logged in meanwhile.
      if (token !== used) continue;
      if (!(await logIn(DIAGNOSIS_PATH.test(path)))) throw error;
    }
  }
}

async function authenticate(isForDiagnosis) {
  const headers = isForDiagnosis ? { "grpc-metadata-quorate-scope": "diagnosis" } : {};
  let message = "This cluster requires a login.";
  for (let isNew = false; ; isNew = true) {
    if (isNew || !credentials) credentials = await ask(message);
    if (!credentials) {
      [token, isDeclined] = [null, true];
      return false;
    }
    try {
      const response = await send("POST", "/v3/auth/authenticate", { body: JSON.stringify(credentials), headers });
      ({ token } = await response.json());
      return true;
    } catch (error) {
      // A full login needs a quorum. That does not mean that the password is wrong.
      if (!(error instanceof Refused) || ![400, 401].includes(error.status)) throw error;
      ({ message } = error);
    }
  }
}

/** Calls a method of etcd's JSON gateway, such as `etcd("lease/leases")`. */
export async function etcd(method, message = {}) {
  const response = await request("POST", `/v3/${method}`, { body: JSON.stringify(message) });
  return response.json();
}

async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      const parts = (rest + value).split("\n");
      rest = parts.pop();
      yield* parts;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** The data of server-sent events as JSON. `EventSource` cannot send a token. `options.heard` is called for every line, even a comment. */
export async function* events(path, signal, options = {}) {
  const response = options.fetch ? await options.fetch(path, signal) : await request("GET", path, { signal });
  for await (const line of lines(response)) {
    options.heard?.();
    if (line.startsWith("data:")) yield JSON.parse(line.slice(5));
  }
}

/** The results of a streaming method of etcd's JSON gateway, for one message or several. */
export async function* stream(method, messages, signal) {
  const body = [messages].flat().map((message) => JSON.stringify(message)).join("\n");
  const response = await request("POST", `/v3/${method}`, { body, signal });
  for await (const line of lines(response)) {
    if (!line) continue;
    const { result, error } = JSON.parse(line);
    if (error) throw new Refused(error.http_code, error);
    yield result;
  }
}

/** Text as base64, for etcd's JSON. */
export const encode = (text) => encodeBytes(toBytes(text));

/** Bytes as base64. */
export function encodeBytes(bytes) {
  let binary = "";
  for (const byte of bytes) binary += String.fromCharCode(byte);
  return btoa(binary);
}

/** Bytes as a part of a URL. Keys can contain any bytes. */
export const percentEncoded = (bytes) =>
  Array.from(bytes, (byte) => (/[\w.~-]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `%${byte.toString(16).padStart(2, "0")}`)).join("");

/** The bytes behind base64. */
export function decodeBytes(base64 = "") {
  const binary = atob(base64);
  const bytes = new Uint8Array(binary.length);
  // `Uint8Array.from` is much slower for large values.
  for (let index = 0; index < binary.length; index++) bytes[index] = binary.charCodeAt(index);
  return bytes;
}

/** The bytes of a key or a value in the JSON of history and undo. */
export const bytesOf = (data) => (typeof data === "string" ? toBytes(data) : decodeBytes(data.base64));

/** The ID of a lease as the command line prints and reads it. Clients can choose negative ones. */
export const leaseId = (decimal) => BigInt.asUintN(64, BigInt(decimal)).toString(16);

/** The end of the range of all keys with a prefix, which is a text or bytes, as etcd defines it. */
export function prefixEnd(prefix) {
  const end = typeof prefix === "string" ? toBytes(prefix) : prefix.slice();
  let last = end.length - 1;
  while (last >= 0 && end[last] === 0xff) last--;
  if (last < 0) return "AA==";
  end[last]++;
  return encodeBytes(end.slice(0, last + 1));
}
