// Deletes a folder: all keys with a prefix, in one revision, so that one undo restores them.

import { encodeBytes, etcd as callEtcd, prefixEnd, reason as describeError, Refused } from "./api.js";
import { command as copyableCommand, h as htmlElement, keyCount as formatKeyCount } from "./dom.js";
import { titleOf } from "./restore.js";
import { curlEtcd, quorate } from "./shell.js";

const ABOUT_UNDO = "You can undo the deletion in the folder's history until that is compacted, except for keys whose lease has ended.";

/**
 * Counts the keys, and deletes them once that is confirmed. Resolves to whether it was tried.
 * @type {(app: object, prefix: Uint8Array) => Promise<boolean>}
 */
export async function deleteFolder(app, prefix) {
  if (!(await app.unlock())) return false;

  const name = titleOf(prefix);
  const range = { key: encodeBytes(prefix), range_end: prefixEnd(prefix) };
  let counted;
  try {
    counted = await callEtcd("kv/range", { ...range, count_only: true });
  } catch (error) {
    await app.ask(`Cannot delete ${name}`, describeError(error), [], "Close");
    return false;
  }

  const count = Number(counted.count ?? 0);
  if (count === 0) {
    await app.ask("Nothing to delete", `No key begins with ${name}`, [], "Close");
    return false;
  }

  const explanation = [
    htmlElement("p", { id: "dialog-text" }, htmlElement("strong", { class: "bad" }, `This deletes ${formatKeyCount(count)}`), ": everything in the folder and its subfolders."),
    "Nothing is deleted if another client writes one of its keys before you confirm. The command does not check that.",
    ABOUT_UNDO,
    copyableCommand(quorate("del", [prefix], "--prefix") ?? curlEtcd("kv/deleterange", range)),
  ];
  if (!(await app.ask(`Delete ${name}?`, explanation, [], `Delete ${formatKeyCount(count)}`))) return false;

  await app.attempt(() => deleteIfUnchanged(range, counted.header.revision));
  return true;
}

/** Deletes a range unless one of its keys was created or changed after `revision`. */
async function deleteIfUnchanged(range, revision) {
  const { succeeded } = await callEtcd("kv/txn", {
    compare: [{ ...range, target: "MOD", result: "LESS", mod_revision: String(BigInt(revision) + 1n) }],
    success: [{ request_delete_range: range }],
  });
  if (!succeeded) throw new Refused(412, { message: "Another client has written a key in this folder. Nothing was deleted." });
}
