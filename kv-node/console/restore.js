// Undoes a revision, or restores a key or a folder to an earlier revision, after a preview.
//
// `app.unlock` asks once whether changes are allowed, `app.ask` shows a dialog, and `app.attempt`
// makes a change and shows its error.

import {
  bytesOf as jsonDataToBytes,
  isTemporary,
  isUnknown as isOutcomeUnknown,
  percentEncoded,
  reason as describeError,
  request,
} from "./api.js";
import { clusterTime } from "./clock.js";
import { computed as renderNodeDiff, difference as renderDiff } from "./diff.js";
import {
  command as copyableCommand,
  h as htmlElement,
  keyCount as formatKeyCount,
  number as formatNumber,
  sentence as asSentence,
} from "./dom.js";
import { curl, quorate } from "./shell.js";
import { fromBytes, visible } from "./text.js";

const ACTION_LABELS = { create: "restore", update: "change", delete: "delete", leave_out: "skip", keep: "keep" };
const ACTION_CLASSES = { create: "good", update: "warn", delete: "bad", leave_out: "soft", keep: "soft" };
/**
 * How often a confirmed change is sent while the cluster does not answer, and the pause in between.
 */
const ATTEMPTS_MAX = 5;
const RETRY_MS = 1000;

/** Examples for a field that takes a revision or a time. */
export const MOMENTS = "1433, 10m or 2026-03-01 14:30";

/** The clock goes back by at most this much when summer time ends. */
const DST_SHIFT_MS = 3_600_000;

/**
 * A typed revision or time, for a URL. Only the browser knows the zone of a time without an offset;
 * the node reads all other forms.
 */
export function moment(typed) {
  const text = typed.trim();
  // An optional date, followed by an optional time of day with optional seconds and am or pm.
  const parts = text.match(/^(?:(\d{4})[-/](\d\d)[-/](\d\d))?[ T]?(?:(\d\d?):(\d\d)(?::(\d\d(?:[.,]\d+)?))?\s*([ap]m)?)?$/i);
  return encodeURIComponent((text && parts && localTimeToUtc(parts)) || text);
}

/**
 * Converts the parts of a time in the browser's zone to UTC. Returns null if that time does not
 * exist in the zone, or occurs twice.
 */
function localTimeToUtc([, year, month, day, hour = "0", minute = "0", second = "0", amOrPm]) {
  const today = new Date(clusterTime());
  const [fullYear, monthIndex, dayOfMonth] = year ? [Number(year), month - 1, Number(day)] : [today.getFullYear(), today.getMonth(), today.getDate()];
  const hours = amOrPm ? (hour % 12) + (amOrPm.toLowerCase() === "pm" ? 12 : 0) : Number(hour);
  const time = new Date(fullYear, monthIndex, dayOfMonth, hours, Number(minute), 0, Math.round(second.replace(",", ".") * 1000));

  // `Date` silently turns February 30 into a day in March, and picks the first of a repeated hour.
  const matchesInput = (candidate) => candidate.getMonth() === monthIndex && candidate.getDate() === dayOfMonth && candidate.getHours() === hours;
  return matchesInput(time) && !matchesInput(new Date(time.getTime() + DST_SHIFT_MS)) ? time.toISOString() : null;
}

/** Why the node has not understood a typed revision or time. */
export function unreadMoment({ message }) {
  const detail = message.replace(/^\w+: /, "");
  if (/has no zone/.test(detail)) return "This time needs an offset such as +01:00. When summer time ends, an hour occurs twice.";
  return /expected|must be/.test(detail) ? `Type a revision or a time, such as ${MOMENTS}.` : asSentence(detail);
}

/** The part of a query that names a key, or with `isPrefix` all keys that begin with it. */
export const scope = (key, isPrefix) => `${isPrefix ? "prefix" : "key"}=${percentEncoded(key)}`;

/** What a key or a prefix is called in a title. */
export const titleOf = (key) => visible(fromBytes(key)) || "all keys";

/**
 * Restores `key`, or with `isPrefix` all keys that begin with it, to the state before their
 * deletion. The keys of a folder may have been deleted in several revisions, from `first` to
 * `last`. Resolves to whether the change was attempted.
 */
export async function restore(app, { key, isPrefix = false, last, first = last }) {
  if (!(await app.unlock())) return false;
  const firstUndoneRevision = first === last ? last : await askWhichDeletion(app, titleOf(key), first, last);
  return firstUndoneRevision !== null && revert(app, key, isPrefix, firstUndoneRevision - 1);
}

/**
 * Asks for a revision or a time, and makes the keys with a prefix what they were then. Resolves to
 * whether it was tried.
 */
export async function restoreToMoment(app, prefix) {
  if (!(await app.unlock())) return false;

  // After an error, ask again with the typed text still in the field.
  for (let typed = "", problem = []; ; ) {
    const field = ["to", "Restore to revision or time", { required: true, placeholder: MOMENTS, value: typed }];
    const answer = await app.ask(`Restore ${titleOf(prefix)}?`, problem, [field], "Preview");
    if (!answer) return false;

    typed = answer.to;
    try {
      // Resolve the time only once, because "10m" would be another revision after the preview.
      const { revision } = await (await request("GET", `/v1/revision?at=${moment(typed)}`)).json();
      const isPrefix = true;
      return revert(app, prefix, isPrefix, revision);
    } catch (error) {
      problem = htmlElement("p", { class: "bad" }, error.name === "bad_query" ? unreadMoment(error) : describeError(error));
    }
  }
}

async function revert(app, key, isPrefix, toRevision) {
  const path = `/v1/revert?${scope(key, isPrefix)}&to=${toRevision}`;
  const effectText = isPrefix ? "All keys with this prefix are restored to their values" : "The key is restored to its value";
  // `quorate` returns null for a key with the byte 0, which no shell argument can contain.
  const commandLine = quorate("revert", [key], `${isPrefix ? "--prefix " : ""}--to ${toRevision}`) ?? curl(path, "-X POST");
  try {
    return await previewAndApply(app, path, {
      verb: "Restore",
      name: titleOf(key),
      explanation: `${effectText} at revision ${formatNumber(toRevision)}, in one new revision.`,
      noChangeText: `Nothing differs from revision ${formatNumber(toRevision)}.`,
      commandLine,
    });
  } catch (error) {
    await app.ask(`Cannot restore ${titleOf(key)}`, describePreviewError(error, commandLine), [], "Close");
    return false;
  }
}

/** What an undo can do with keys that have changed since the revision. */
const CONFLICT_OPTIONS = [
  { parameter: "keep_later", flag: "--keep-later", label: "Keep those changes, and undo the rest" },
  { parameter: "force", flag: "--force", label: "Overwrite those changes" },
];

/**
 * Reverses one revision, and leaves other keys as they are. `conflictChoice` is the parameter from
 * `CONFLICT_OPTIONS` that the user has chosen. With null, the user is asked if keys have changed
 * since. Resolves to whether the change was attempted.
 */
export async function undo(app, revision, timeAndAuthorText, conflictChoice = null) {
  if (!(await app.unlock())) return false;

  const name = `revision ${formatNumber(revision)}`;
  const commandLine = quorate("undo", [String(revision)], CONFLICT_OPTIONS.find(({ parameter }) => parameter === conflictChoice)?.flag);
  try {
    return await previewAndApply(app, `/v1/undo?revision=${revision}${conflictChoice ? `&${conflictChoice}` : ""}`, {
      verb: "Undo",
      // Without `force`, a dry run after a successful undo would be refused as a conflict.
      verificationPath: `/v1/undo?revision=${revision}&${conflictChoice ?? "force"}`,
      name,
      explanation: [htmlElement("p", { class: "soft" }, timeAndAuthorText), `${conflictChoice === "keep_later" ? "The other" : "All"} keys that it wrote, in any folder, are restored to their previous values, in one new revision.`],
      noChangeText: "The keys already have their previous values.",
      commandLine,
    });
  } catch (error) {
    if (error.name === "changed" && !conflictChoice) {
      // There is nothing to choose if the later changes have restored all keys, as an earlier undo
      // does. The preview then says so.
      const isUndone = await dryRun(`/v1/undo?revision=${revision}&force`).then(changesNothing, () => false);
      if (isUndone) return undo(app, revision, timeAndAuthorText, "keep_later");

      const field = ["later", "Keys that have changed since", { options: CONFLICT_OPTIONS.map(({ parameter, label }) => [parameter, label]) }];
      const answer = await app.ask(`Keys have changed since ${name}`, asSentence(describeError(error)), [field], "Preview");
      return answer !== null && undo(app, revision, timeAndAuthorText, answer.later);
    }
    await app.ask(`Cannot undo ${name}`, describePreviewError(error, commandLine), [], "Close");
    return false;
  }
}

/**
 * Explains why there is no preview. A change that needs several transactions must be made with the
 * command line, because closing the page would interrupt it.
 */
const describePreviewError = (error, commandLine) =>
  error.name === "too_many_changes" ? ["This change is too large for one transaction. Run this command to apply it in batches:", copyableCommand(commandLine)] : describeError(error);

/**
 * Shows what a request would change, and sends it once that is confirmed. Throws if the preview
 * fails. A dry run of `verificationPath` tells whether the change has taken effect.
 */
async function previewAndApply(app, path, { verb, name, explanation, noChangeText, commandLine, verificationPath = path }) {
  const report = await showWhilePending("Preparing the preview …", dryRun(path));
  if (changesNothing(report)) {
    await app.ask(`Nothing to ${verb.toLowerCase()}`, report.changes.length ? renderPreview(report) : noChangeText, [], "Close");
    return false;
  }

  if (!(await app.ask(`${verb} ${name}?`, [explanation, renderPreview(report), copyableCommand(commandLine)].flat(), [], verb))) return false;
  await app.attempt(() => showWhilePending("Writing …", writeWithRetries(`${path}&previewed=${report.revision}`, verificationPath)));
  return true;
}

const dryRun = async (path) => (await request("POST", `${path}&dry_run`)).json();
const changesNothing = ({ created, updated, deleted }) => created + updated + deleted === 0;

/**
 * Sends a confirmed change until its outcome is known, because a large one can time out on a busy
 * cluster. It cannot take effect twice: `path` is refused once a key has changed since the preview.
 * A dry run of `verificationPath` then tells whether an earlier attempt has succeeded.
 */
async function writeWithRetries(path, verificationPath) {
  /** The first error after which the change may have been made. */
  let unknownOutcomeError = null;
  let needsVerification = false;
  for (let attempt = 1; ; attempt++) {
    try {
      if (!needsVerification) return await request("POST", path);
      if (changesNothing(await dryRun(verificationPath))) return;
      break;
    } catch (error) {
      if (isOutcomeUnknown(error)) unknownOutcomeError ??= error;
      // The refusal of a later attempt does not mean that an earlier one has failed.
      if (unknownOutcomeError && !needsVerification && error.name === "changed") needsVerification = true;
      else if (!isTemporary(error) || attempt >= ATTEMPTS_MAX) throw unknownOutcomeError ?? error;
      else await new Promise((done) => setTimeout(done, RETRY_MS));
    }
  }
  throw unknownOutcomeError;
}

/** Shows a text until a promise is settled. Many keys take seconds. */
function showWhilePending(text, promise) {
  const note = htmlElement("p", { class: "meanwhile", role: "status" }, text);
  document.body.append(note);
  return promise.finally(() => note.remove());
}

/** Asks how far to go back. Only the user knows whether several deletions were one mistake. */
async function askWhichDeletion(app, name, first, last) {
  const options = [[last, `the last deletion, at revision ${formatNumber(last)}`], [first, `the first deletion, at revision ${formatNumber(first)}`]];
  const answer = await app.ask(`Restore ${name}?`, "Its keys were not deleted all at once.", [["revision", "Restore to before", { options }]], "Preview");
  return answer && Number(answer.revision);
}

/** What would change, as parts of a dialog. */
function renderPreview({ created, updated, deleted, left_out, kept = 0, overwritten = 0, changes }) {
  const counts = [["restores", created], ["changes", updated], ["deletes", deleted]].filter(([, count]) => count);
  const summary = new Intl.ListFormat("en-GB").format(counts.map(([verb, count]) => `${verb} ${formatKeyCount(count)}`));
  const unlistedCount = created + updated + deleted + left_out + kept - changes.length;
  return [
    summary && htmlElement("p", {}, htmlElement("strong", { class: deleted ? "bad" : "" }, `This ${summary}.`)),
    overwritten > 0 && htmlElement("p", { class: "bad" }, `It overwrites later changes to ${formatKeyCount(overwritten)}, listed first.`),
    kept > 0 && `It keeps later changes to ${formatKeyCount(kept)}, listed first.`,
    left_out > 0 && `${formatKeyCount(left_out)} ${left_out === 1 ? "is skipped, because its lease has" : "are skipped, because their leases have"} ended.`,
    htmlElement("ul", { class: "preview", tabIndex: 0, "aria-label": "Changes" }, changes.map((change) => changeItem(change, { open: changes.length === 1 }))),
    unlistedCount > 0 && `${formatNumber(unlistedCount)} more ${unlistedCount === 1 ? "is" : "are"} not shown.`,
  ].filter(Boolean);
}

/**
 * Renders the difference between the values before and after a change. `diff` is the node's own
 * comparison of the whole values, if it has sent one.
 */
export function compared({ before, after, cut: isTruncated, diff, object: kubernetesObject }) {
  if (diff) return [kubernetesObject && htmlElement("p", { class: "soft" }, kubernetesObject), renderNodeDiff(diff)].filter(Boolean);
  if (typeof before === "string" && before === after && !isTruncated) return [htmlElement("p", { class: "soft" }, "The value is the same.")];
  const values = [before, after].map((data) => (data === undefined ? null : fromBytes(jsonDataToBytes(data))));
  if (isTruncated && values[0] === values[1]) return [htmlElement("p", { class: "soft" }, "The values begin alike, and are too long to compare here.")];
  return [values.some((value) => value !== null) && renderDiff(...values), isTruncated && htmlElement("p", { class: "soft" }, "Only the beginning is shown.")].filter(Boolean);
}

/** One change. Its values are compared once it is opened. */
function changeItem(change, { open }) {
  const { action, key, later: laterRevision } = change;
  const title = htmlElement("summary", {}, htmlElement("span", { class: ACTION_CLASSES[action] }, ACTION_LABELS[action]), " ", visible(fromBytes(jsonDataToBytes(key))), laterRevision && htmlElement("span", { class: "soft" }, ` changed at revision ${formatNumber(laterRevision)}`));
  const details = htmlElement("details", { open, ontoggle: fillDetails }, title);

  function fillDetails() {
    if (details.children.length > 1) return;
    details.append(...(action === "keep" ? [htmlElement("p", { class: "soft" }, "It stays as it is.")] : compared(change)));
  }

  return htmlElement("li", {}, details);
}
