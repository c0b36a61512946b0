// The card for the backups that the leader regularly saves to `--backup-dir`.

import {
  ago as formatAge,
  h as htmlElement,
  number as formatNumber,
  put as setAttribute,
  say as setText,
  sentence as asSentence,
  span as formatTimeSpan,
} from "./dom.js";

/** The first release that reports its backup schedule. */
const FIRST_REPORTING_RELEASE = "0.1.6";
/** A backup that is older than this many intervals is shown as a warning. Saving one takes time. */
const OVERDUE_INTERVALS = 2;

/** @returns {{ element: HTMLElement, update: (report: object, nowMs: number) => void }} */
export function scheduleCard() {
  const state = htmlElement("p", {});
  const failure = htmlElement("p", { class: "bad" });
  const detail = htmlElement("p", { class: "soft" });
  const element = htmlElement("section", { class: "card copies" }, htmlElement("h2", {}, "Scheduled backups"), state, failure, detail);

  function update(report, nowMs) {
    const leader = report.members.find((member) => member.id === report.leader);
    if (!leader) return;

    const schedule = report.scheduled_backups;
    const [cssClass, text] = schedule ? stateOfSchedule(report, nowMs) : ["soft", explainMissingSchedule(report, leader)];
    setAttribute(state, "class", cssClass);
    setText(state, text);

    const reason = leader.node?.backup_failure;
    setText(failure, reason ? asSentence(`The last attempt failed: ${reason}`) : "");
    setText(detail, schedule ? `Every ${formatTimeSpan(schedule.interval_ms)} · keeps ${formatNumber(schedule.kept)} · in ${schedule.dir} on the leader, ${leader.name}` : "");
  }

  return { element, update };
}

/** @returns {[string, string]} the CSS class and the text */
function stateOfSchedule({ scheduled_backups: { latest, interval_ms }, standby }, nowMs) {
  if (standby && standby.state !== "primary") return ["soft", "Only a primary saves scheduled backups."];
  if (!latest) return ["warn", "The leader has not found or saved a backup yet."];

  const ageMs = Math.max(0, nowMs - latest.unix_ms);
  return [ageMs > OVERDUE_INTERVALS * interval_ms ? "warn" : "good", `The latest was saved ${formatAge(ageMs)}, as ${latest.file}.`];
}

/** The schedule is also missing if the leader, or the member that made the report, is too old. */
function explainMissingSchedule(report, leader) {
  const reporter = report.members.find((member) => member.id === report.reported_by);
  const isTooOld = ({ node }) => !node || node.version.localeCompare(FIRST_REPORTING_RELEASE, "en", { numeric: true }) < 0;
  const tooOld = [leader, reporter].filter(Boolean).find(isTooOld);
  if (tooOld) return `${tooOld.name} does not report scheduled backups. That needs release ${FIRST_REPORTING_RELEASE} or later.`;
  return `The leader, ${leader.name}, saves none. Give all nodes --backup-dir to save a backup regularly.`;
}
