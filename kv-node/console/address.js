// The URLs of the console's Keys page: `#/keys/app/` is a folder, and `#/keys/app/color` a key or a
// search. Where that is not enough, as for a key that ends with a slash, `?key=` names the selected
// key.

import { percentEncoded } from "./api.js";
import { fromBytes, toBytes } from "./text.js";

const KEY_PARAMETER = "?key=";

/** @type {(path: string) => string} */
const encodePath = (path) => percentEncoded(toBytes(path)).replaceAll("%2f", "/");

/**
 * Decodes runs of `%XX` escapes. Unlike `decodeURIComponent`, this accepts bytes that are not
 * UTF-8, and keeps a `%` that does not start an escape.
 * @type {(part: string) => string}
 */
const decodePath = (part) =>
  part.replace(/(%[\da-f]{2})+/gi, (escapes) => {
    const hexPairs = escapes.slice(1).split("%");
    return fromBytes(Uint8Array.from(hexPairs, (digits) => parseInt(digits, 16)));
  });

/** @type {(path: string, key?: string) => string} */
export const link = (path, key) => `#/keys/${encodePath(path)}${key ? KEY_PARAMETER + encodePath(key) : ""}`;

/** @type {(path: string) => string} */
export const folderOf = (path) => path.slice(0, path.lastIndexOf("/") + 1);

/**
 * Reads what follows `#/keys/`.
 * @type {(address: string) => { path: string, key?: string }}
 */
export function parseAddress(address) {
  const [path, key] = address.split(KEY_PARAMETER).map(decodePath);
  return { path, key };
}
