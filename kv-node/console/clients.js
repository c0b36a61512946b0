// The page Clients: who sends the most requests, and who holds space, watches and leases. The lists
// name users and keys, so they require the root role.

import { reason as describeError, request } from "./api.js";
import { h as htmlElement, number as formatNumber, say as setText } from "./dom.js";
import { keyLink, ranking } from "./ranking.js";
import { visible } from "./text.js";
import { describeLeases, holderEntry, quotaEntry, sizeEntry } from "./usage.js";

/** Pause between two requests for the lists, and how long one may take. */
const REFRESH_MS = 2000;
const TIMEOUT_MS = 15_000;
/** Pause after a node has refused that request, or does not know it. */
const REFUSED_RETRY_MS = 60_000;
/** The page asks only while the cluster report is younger than this. */
const REPORT_AGE_MS_MAX = 3000;

/** @type {(client: { name: string, reads_per_s: number, writes_per_s: number }) => import("./ranking.js").Entry} */
function rateEntry({ name, reads_per_s, writes_per_s }) {
  const rates = Object.entries({ reads: reads_per_s, writes: writes_per_s }).filter(([, rate]) => rate);
  const figure = rates.map(([kind, rate]) => `${formatNumber(rate)} ${kind}/s`).join(" · ");
  return { name, weight: reads_per_s + writes_per_s, figure };
}

/** @type {(fallback: string) => (name: string) => HTMLElement} */
const nameOr = (fallback) => (name) => htmlElement("span", { class: name ? "" : "soft" }, visible(name) || fallback);

const IDLE = "No requests at the moment.";
/** `field` is the list's field in /v1/cluster/usage, and `none` the text for an empty list. */
const LISTS = [
  { title: "Top users", field: "users", toEntry: rateEntry, label: nameOr("anonymous"), none: IDLE },
  { title: "Top addresses", field: "addresses", toEntry: rateEntry, label: nameOr("unknown"), none: IDLE },
  { title: "Top prefixes", field: "prefixes", toEntry: rateEntry, label: keyLink, none: IDLE },
  { title: "Largest prefixes", field: "largest", toEntry: sizeEntry, label: keyLink, none: "There are no keys yet." },
  { title: "Watches by client", field: "watch_holders", toEntry: holderEntry, label: nameOr("unknown"), none: "There are no watches." },
  { title: "Leases by client", field: "lease_holders", toEntry: holderEntry, label: nameOr("unknown"), none: "There are no leases." },
  { title: "Fullest prefix quotas", field: "quotas", toEntry: quotaEntry, label: keyLink, none: "No prefix has a quota." },
];

/**
 * The page has no timer of its own, so it asks only while it is open and gets reports.
 * @type {(root: HTMLElement) => { update: (app: { report: object, age: () => number }) => void }}
 */
export function open(root) {
  const lists = LISTS.map(({ title, none }) => htmlElement("ul", { class: "busiest", "aria-label": title, "data-empty": none }));
  const cards = LISTS.map(({ title }, index) => htmlElement("section", { class: "card" }, htmlElement("h2", {}, title), lists[index]));
  const leases = htmlElement("p", { class: "soft" });
  cards[LISTS.findIndex(({ field }) => field === "lease_holders")].append(leases);
  const content = htmlElement("div", { class: "usage", hidden: true }, cards);
  const status = htmlElement("p", { class: "soft" }, "Loading …");
  root.append(htmlElement("header", { class: "state" }, htmlElement("h1", {}, "Top clients"), status), content);

  let statusText = "Loading …";
  let isLoaded = false;
  let dueAt = 0;

  async function load() {
    dueAt = Infinity;
    try {
      const usage = await (await request("GET", "/v1/cluster/usage", { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
      LISTS.forEach(({ field, toEntry, label }, index) => ranking(lists[index], (usage[field] ?? []).map(toEntry), label));
      setText(leases, describeLeases(usage.leases));
      statusText = "Rates cover the last second. Sizes include history.";
      isLoaded = true;
      dueAt = performance.now() + REFRESH_MS;
      content.classList.remove("stale");
    } catch (error) {
      statusText = describeError(error);
      // Behind a balancer, another node may know the request.
      dueAt = performance.now() + ([403, 404].includes(error.status) ? REFUSED_RETRY_MS : REFRESH_MS);
      content.classList.add("stale");
    }
  }

  function update({ report, age }) {
    const whyHidden = report.leader === null ? "Unknown without a leader." : "Requires the root role.";
    setText(status, report.hides_busiest ? whyHidden : statusText);
    content.hidden = !isLoaded || report.hides_busiest;

    // Each refusal would be a line in the audit log.
    if (!report.hides_busiest && !document.hidden && age() < REPORT_AGE_MS_MAX && performance.now() >= dueAt) load();
  }

  return { update };
}
