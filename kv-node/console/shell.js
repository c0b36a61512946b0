// Commands that people paste into a POSIX shell. crates/process/src/shell.rs does the same for the
// command line.

import { isLoggedIn, userName } from "./api.js";

/** Characters that are not copied from a page as they are, or that a terminal acts on. */
const HIDDEN_CHARACTER = /[\p{Cc}\p{Bidi_Control}\u200b\ufeff]|[^\S ]/u;
const utf8 = new TextEncoder();
const bytesOf = (text) => (typeof text === "string" ? utf8.encode(text) : text);

/** The text in these bytes, or null if they are not UTF-8. */
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** A text or bytes as one word. No word can contain the byte 0. */
export function word(value) {
  const bytes = bytesOf(value);
  const text = textOf(bytes);
  if (text === null || HIDDEN_CHARACTER.test(text)) return printfWord(bytes);
  // zsh expands a word that begins with `=`.
  return /^(?!=)[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`;
}

/** A word that `printf` produces, because dash does not know `$'…'`. */
function printfWord(bytes) {
  // The shell drops newlines at the end of a command's output.
  const end = bytes.findLastIndex((byte) => byte !== 0x0a) + 1;
  const octal = (char) => `\\${char.charCodeAt(0).toString(8).padStart(3, "0")}`;
  // Escape a leading dash, which looks like an option, all but printable ASCII, and the characters
  // that are special to the shell or to `printf`.
  const format = Array.from(bytes.slice(0, end), (byte) => String.fromCharCode(byte)).join("").replace(/^-|[^ -~]|['"\\%!]/g, octal);
  return `"$(printf '${format}')"${end < bytes.length ? `'${"\n".repeat(bytes.length - end)}'` : ""}`;
}

/**
 * `quorate("del", [key], "--prefix")`: a command with names, which are texts or bytes. Null if a
 * name contains the byte 0, which cannot be passed as an argument.
 */
export function quorate(command, names, flag) {
  const all = names.map(bytesOf);
  if (all.some((name) => name.includes(0))) return null;

  const words = all.map(word);
  const dash = 0x2d;
  const looksLikeFlag = all.some(([first]) => first === dash);
  return ["quorate", command, ...(looksLikeFlag ? [flag, "--", ...words] : [...words, flag])].filter(Boolean).join(" ");
}

/** A request to this server, for names that `quorate` cannot take. */
export const curl = (path, flags) => `curl --fail-with-body ${isLoggedIn() ? '-H "Authorization: $TOKEN" ' : ""}${flags} ${word(location.origin + path)}`;

/** The command that does the same as `etcd(method, message)`. */
export const curlEtcd = (method, message) => curl(`/v3/${method}`, `-d ${word(JSON.stringify(message))}`);

/**
 * A line that sets a variable: in double quotes as in etcdctl, unless a shell would change the
 * value there.
 */
export const variable = (name, value) => `${name}=${/["$`\\!]/.test(value) || HIDDEN_CHARACTER.test(value) ? word(value) : `"${value}"`}`;

/**
 * Captures `quorate` at the start of a command that sends requests to the cluster. Quoted and
 * escaped text is matched without a capture, so that nothing inside it is taken for a command.
 */
const CLIENT_COMMAND = /'[^']*'|"[^"]*"|\\.|((?:^|&& )quorate) (?!node|recover|salvage|certs|migrate|snapshot (?:restore|status))/g;

/** Without `--endpoints`, commands go to this address. */
const DEFAULT_ORIGIN = /^http:\/\/(127\.0\.0\.1|localhost|\[::1\]):2379$/;

/**
 * The same commands for the cluster that serves this page, and for the user who has logged in.
 * @type {(line: string) => string}
 */
export function withConnection(line) {
  const endpoints = DEFAULT_ORIGIN.test(location.origin) ? "" : `--endpoints ${word(location.origin)} `;
  const user = userName() ? `--user=${word(userName())} ` : "";
  return line.replace(CLIENT_COMMAND, (found, start) => (start ? `${start} ${endpoints}${user}` : found));
}
