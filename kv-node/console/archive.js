// The cards that show what the archive can restore, and how far a standby has replicated.
//
// A timeline is the part of an archive that one cluster wrote. A restore or a promotion starts the
// next one.

import {
  ago as formatAge,
  bytes as formatBytes,
  clockTime as formatDateTime,
  h as htmlElement,
  number as formatNumber,
  put as setAttribute,
  say as setText,
  sentence as asSentence,
  setCommand,
  command as copyableCommand,
  span as formatTimeSpan,
} from "./dom.js";
import { shellWord } from "./shell.js";

const COLUMNS = ["Timeline", "Restore window", "Revisions", "Full backups", "Size"];
/** A shorter lag is not mentioned. */
const LAG_SHOWN_MS = 1000;
/** From this lag on, the state is shown as a warning. */
const LAG_WARNING_MS = 10_000;

/** The flags of a suggested restore command. */
export const RESTORE_FLAGS = "--data-dir DIR";

/**
 * The card for the archive.
 * @returns {{ element: HTMLElement, update: (report: object, nowMs: number) => void }}
 */
export function archiveCard() {
  const state = htmlElement("p", {});
  const detail = htmlElement("p", { class: "soft" });
  const rows = htmlElement("tbody", {});
  const head = htmlElement("thead", {}, htmlElement("tr", {}, COLUMNS.map((title) => htmlElement("th", {}, title))));
  const table = htmlElement("table", { class: "rows timelines" }, head, rows);
  const restoreCommand = copyableCommand("");
  const element = htmlElement("section", { class: "card copies" }, htmlElement("h2", {}, "Archive"), state, detail, table, restoreCommand);
  let renderedTableJson = "";

  function update(report, nowMs) {
    const { archive } = report;
    const [cssClass, text] = stateOfArchive(archive);
    setAttribute(state, "class", cssClass);
    setText(state, text);
    const lastBackupText = archive?.backup_unix_ms ? ` · last full backup ${formatAge(Math.max(0, nowMs - archive.backup_unix_ms))}` : "";
    setText(detail, archive ? archive.url + lastBackupText : "");

    const timelines = archive?.timelines ?? [];
    table.hidden = restoreCommand.hidden = !timelines.length;
    const clusterTimeline = timelines.find((timeline) => timeline.number === archive.timeline);
    const timelineFlag = clusterTimeline && !clusterTimeline.is_default ? ` --timeline ${clusterTimeline.number}` : "";
    if (archive) setCommand(restoreCommand, `quorate snapshot restore ${shellWord(archive.url)}${timelineFlag} ${RESTORE_FLAGS}`);

    // Rebuild the table only if its contents have changed.
    const tableJson = JSON.stringify([timelines, archive?.timeline]);
    if (tableJson === renderedTableJson) return;
    renderedTableJson = tableJson;
    rows.replaceChildren(...timelines.map((timeline) => timelineRow(timeline, timelines, timeline === clusterTimeline)));
  }

  return { element, update };
}

/** @returns {[string, string]} the CSS class and the text */
function stateOfArchive(archive) {
  if (!archive) return ["soft", "This cluster has no archive. With --archive, it can be restored to any second."];
  // Archiving is blocked until an operator acts, for example if the archive is another cluster's.
  if (archive.is_refused) return ["bad", `Uploads have stopped. ${asSentence(archive.error)}`];
  if (archive.error) return ["warn", `${formatTimeSpan(archive.lag_ms)} behind. ${asSentence(archive.error)}`];
  // `loss` describes an object that was found missing from the archive.
  if (archive.loss) return ["warn", `A new full backup is in progress, because ${archive.loss}.`];
  if (archive.revision === null) return ["warn", "The leader has not reached the archive yet."];
  if (archive.backup_unix_ms === null) return ["warn", "The newest revisions can be restored once a full backup has been uploaded."];
  const lag = archive.lag_ms < LAG_SHOWN_MS ? "" : `, ${formatTimeSpan(archive.lag_ms)} behind`;
  return [archive.lag_ms < LAG_WARNING_MS ? "good" : "warn", `Can be restored up to revision ${formatNumber(archive.revision)}${lag}.`];
}

function timelineRow(timeline, allTimelines, isClusterTimeline) {
  const remarks = [
    isClusterTimeline && "this cluster",
    timeline.is_default && allTimelines.length > 1 && "the default",
    timeline.is_replaced && "replaced by force",
    timeline.rivals.length > 0 && `diverged from ${timeline.rivals.join(" and ")}`,
  ];

  const linePerRange = (format) => timeline.ranges.map((range) => htmlElement("div", {}, format(range)));
  const cells = [
    [String(timeline.number), htmlElement("div", { class: "soft remarks" }, remarks.filter(Boolean).join(", "))],
    timeline.ranges.length ? [rangeBar(timeline, allTimelines), linePerRange(({ first, last }) => `${formatDateTime(first.unix_ms)} to ${formatDateTime(last.unix_ms)}`)] : "nothing yet",
    linePerRange(({ first, last }) => `${formatNumber(first.revision)} to ${formatNumber(last.revision)}`),
    formatNumber(timeline.ranges.reduce((sum, range) => sum + range.backups, 0)),
    formatBytes(timeline.bytes),
  ];
  return htmlElement("tr", {}, cells.map((cell, column) => htmlElement("td", { "data-title": COLUMNS[column] }, ...[cell].flat(2))));
}

/** A bar that marks the restorable periods of a timeline, on the time axis of all timelines. */
function rangeBar(timeline, allTimelines) {
  const ranges = allTimelines.flatMap((other) => other.ranges);
  const startMs = Math.min(...ranges.map((range) => range.first.unix_ms));
  const lengthMs = Math.max(1, Math.max(...ranges.map((range) => range.last.unix_ms)) - startMs);

  const pieces = timeline.ranges.map(({ first, last }) => {
    const piece = htmlElement("span", {});
    // A piece is at least 4px wide (style.css), and must not stick out of the bar.
    piece.style.left = `min(${(100 * (first.unix_ms - startMs)) / lengthMs}%, 100% - 4px)`;
    piece.style.width = `${(100 * Math.max(0, last.unix_ms - first.unix_ms)) / lengthMs}%`;
    return piece;
  });
  return htmlElement("div", { class: "ranges", "aria-hidden": "true" }, pieces);
}

/**
 * The card for the cluster's part in a pair of primary and standby.
 * @returns {{ element: HTMLElement, update: (standby: object | undefined) => void }}
 */
export function standbyCard() {
  const state = htmlElement("p", {});
  const detail = htmlElement("p", { class: "soft" });
  const promoteCommand = copyableCommand("quorate standby promote");
  const element = htmlElement("section", { class: "card copies" }, htmlElement("h2", {}, "Standby"), state, detail, promoteCommand);

  function update(standby) {
    const [cssClass, text] = stateOfStandby(standby);
    setAttribute(state, "class", standby?.error ? "warn" : cssClass);
    setText(state, standby?.error ? `${text} ${asSentence(standby.error)}` : text);
    setText(detail, standby?.of ? `Source: ${standby.of}` : "");
    promoteCommand.hidden = standby?.state !== "following";
  }

  return { element, update };
}

/** @returns {[string, string]} the CSS class and the text */
function stateOfStandby(standby) {
  if (!standby) return ["soft", "This cluster is not a standby. If it has one, the standby's console shows the replication lag."];
  const revisionText = `revision ${formatNumber(standby.revision)}`;
  const lag = standby.lag_ms < LAG_SHOWN_MS ? "up to date" : `${formatTimeSpan(standby.lag_ms)} behind`;
  const download = standby.download ? `: ${formatBytes(standby.download.bytes)} so far` : "";

  const states = {
    seeding: ["warn", `This standby is copying a full backup${download}.`],
    following: [standby.lag_ms < LAG_WARNING_MS ? "good" : "warn", `This standby is ${lag}, at ${revisionText}.`],
    promoting: ["warn", `This standby is being promoted, at ${revisionText}${download}.`],
    primary: ["good", "This cluster is the primary."],
    fenced: ["warn", `This cluster has handed over at ${revisionText}, and rejects writes.`],
    diverged: ["bad", `This cluster was replaced by force, and has stopped at ${revisionText}.`],
  };
  return states[standby.state] ?? ["soft", standby.state];
}
