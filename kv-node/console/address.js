// The addresses of the Keys page: `#/keys/app/` is a folder, and `#/keys/app/color` a key or a search.
// Where that is not enough, as for a key that ends with a slash, `?key=` names the selected key.

import { percentEncoded } from "./api.js";
import { fromBytes, toBytes } from "./text.js";

const SELECTED = "?key=";

/** @type {(path: string) => string} */
const encoded = (path) => percentEncoded(toBytes(path)).replaceAll("%2f", "/");

/**
 * Unlike `decodeURIComponent`, this accepts any bytes, and a `%` that somebody has typed as it is.
 * @type {(part: string) => string}
 */
const decoded = (part) =>
  part.replace(/(%[\da-f]{2})+/gi, (run) => fromBytes(Uint8Array.from(run.slice(1).split("%"), (digits) => parseInt(digits, 16))));

/** @type {(path: string, key?: string) => string} */
export const link = (path, key) => `#/keys/${encoded(path)}${key ? SELECTED + encoded(key) : ""}`;

/** @type {(path: string) => string} */
export const folderOf = (path) => path.slice(0, path.lastIndexOf("/") + 1);

/**
 * Reads what follows `#/keys/`.
 * @type {(address: string) => { path: string, key?: string }}
 */
export function parseAddress(address) {
  const [path, key] = address.split(SELECTED).map(decoded);
  return { path, key };
}
