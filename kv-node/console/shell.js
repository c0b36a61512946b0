// Commands that people paste into a POSIX shell. crates/process/src/shell.rs does the same for the
// command line.

import { isLoggedIn, PATH_PREFIX, userName } from "./api.js";

/** Characters that are not copied from a page as they are, or that a terminal acts on. */
const HIDDEN_CHARACTER = /[\p{Cc}\p{Bidi_Control}\u200b\ufeff]|[^\S ]/u;
const utf8Encoder = new TextEncoder();
const asBytes = (text) => (typeof text === "string" ? utf8Encoder.encode(text) : text);

/** The text in these bytes, or null if they are not UTF-8. */
function decodeUtf8OrNull(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** Quotes a text or bytes as one shell argument. The value must not contain the byte 0. */
export function shellWord(value) {
  const bytes = asBytes(value);
  const text = decodeUtf8OrNull(bytes);
  if (text === null || HIDDEN_CHARACTER.test(text)) return quoteWithPrintf(bytes);
  // zsh expands a word that begins with `=`.
  return /^(?!=)[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`;
}

/** Quotes any bytes as a `printf` substitution, because the dash shell does not support `$'…'`. */
function quoteWithPrintf(bytes) {
  // The shell drops newlines at the end of a command's output, so they are quoted separately.
  const trailingNewlinesStart = bytes.findLastIndex((byte) => byte !== 0x0a) + 1;
  const octalEscape = (char) => `\\${char.charCodeAt(0).toString(8).padStart(3, "0")}`;
  // Escape a leading dash, which looks like an option, all but printable ASCII, and the characters
  // that are special to the shell or to `printf`.
  const format = Array.from(bytes.slice(0, trailingNewlinesStart), (byte) => String.fromCharCode(byte)).join("").replace(/^-|[^ -~]|['"\\%!]/g, octalEscape);
  return `"$(printf '${format}')"${trailingNewlinesStart < bytes.length ? `'${"\n".repeat(bytes.length - trailingNewlinesStart)}'` : ""}`;
}

/**
 * Builds a command line such as `quorate del KEY --prefix`. `names` are its positional arguments,
 * as texts or bytes. Returns null if one contains the byte 0, which no argument can contain.
 */
export function quorate(command, names, flag) {
  const nameBytes = names.map(asBytes);
  if (nameBytes.some((name) => name.includes(0))) return null;

  const words = nameBytes.map(shellWord);
  const dashByte = 0x2d;
  const looksLikeFlag = nameBytes.some(([first]) => first === dashByte);
  return ["quorate", command, ...(looksLikeFlag ? [flag, "--", ...words] : [...words, flag])].filter(Boolean).join(" ");
}

/** A `curl` command line for this server, for names that cannot be command-line arguments. */
export const curl = (path, flags) => `curl --fail-with-body ${isLoggedIn() ? '-H "Authorization: $TOKEN" ' : ""}${flags} ${shellWord(location.origin + PATH_PREFIX + path)}`;

/** A `curl` command line that calls a method of etcd's JSON gateway. */
export const curlEtcd = (method, message) => curl(`/v3/${method}`, `-d ${shellWord(JSON.stringify(message))}`);

/**
 * A line that sets a variable: in double quotes as in etcdctl, unless a shell would change the
 * value there.
 */
export const variable = (name, value) => `${name}=${/["$`\\!]/.test(value) || HIDDEN_CHARACTER.test(value) ? shellWord(value) : `"${value}"`}`;

/**
 * Captures `quorate` at the start of a command that sends requests to the cluster. Quoted and
 * escaped text is matched without a capture, so that nothing inside it is taken for a command.
 */
const CLIENT_COMMAND = /'[^']*'|"[^"]*"|\\.|((?:^|&& )quorate) (?!node|recover|salvage|certs|migrate|snapshot (?:restore|status))/g;

/** Without `--endpoints`, commands go to this address. */
const DEFAULT_ORIGIN = /^http:\/\/(127\.0\.0\.1|localhost|\[::1\]):2379$/;

/**
 * The value of `--endpoints` for the server of this page. An endpoint cannot have a path, and the
 * root of a proxy may lead to another cluster, so below a path prefix the user must fill it in.
 */
const ENDPOINT = PATH_PREFIX ? "HOST:PORT" : location.origin;

/**
 * Adds `--endpoints` for the server of this page, and `--user`, to each client command in a line.
 * The user is by default the one who is logged in.
 * @type {(line: string, user?: string) => string}
 */
export function withConnection(line, user = userName()) {
  const endpointsFlag = DEFAULT_ORIGIN.test(ENDPOINT) ? "" : `--endpoints ${shellWord(ENDPOINT)} `;
  const userFlag = user ? `--user=${shellWord(user)} ` : "";
  return line.replace(CLIENT_COMMAND, (match, program) => (program ? `${program} ${endpointsFlag}${userFlag}` : match));
}

/** The commands in a node's advice that are meant for its own cluster, rather than for another. */
const COMMAND_IN_ADVICE = /(?<=`)quorate (?:member|import) /g;

/**
 * Like `withConnection`, for the commands that a sentence has in backquotes.
 * @type {(advice: string, user?: string) => string}
 */
export const adviceWithConnection = (advice, user) => advice.replace(COMMAND_IN_ADVICE, (start) => withConnection(start, user));

/**
 * The user for the commands that remedy a report's problems, which need the root role. Without a
 * leader, a report hides the busiest prefixes from root too.
 * @type {(report: object) => string | undefined}
 */
export const userForRemedies = (report) => (userName() && report.hides_busiest && report.leader !== null ? "root" : userName());
