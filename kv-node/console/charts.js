// Charts of the request rates. The time axis is linear, and grows with the available data up to the
// hour that the members keep.
//
// `h` creates an HTML element and `s` an SVG element, `say` sets its text, and `put` sets an
// attribute.

import { request } from "./api.js";
import { clusterTime } from "./clock.js";
import { duration, h, number, put, s, say } from "./dom.js";

/**
 * How long the page keeps the samples from reports. For earlier times, it uses the members'
 * averages.
 */
export const RECENT_MS = 120_000;
const MINUTE_MS = 60_000;
/**
 * The lengths of the time axis in minutes. They are even, so that the label in the middle is a
 * whole number.
 */
const WINDOW_MINUTES = [2, 4, 10, 20, 30, 60];
/** The period over which the members average the rates. The page reloads the averages as often. */
const PERIOD_MS = 30_000;
/** Reports that are further apart have a gap between them. */
const GAP_MS = 3000;
const WIDTH = 300;
const HEIGHT = 70;

/** Two charts. Returns the function that updates them from the figures of the reports. */
export function charts(root) {
  const updates = [addChart(root, "Writes", "writes", "write_us"), addChart(root, "Reads", "reads", "read_us")];
  let periods = [];
  let loadedAt = -Infinity;

  async function loadPeriods() {
    loadedAt = clusterTime();
    // Errors are ignored: earlier releases lack this route, and the reports show if a node is down.
    const found = await request("GET", "/v1/cluster/load").then((response) => response.json()).catch(() => null);
    periods = found?.map((one) => ({ end: clusterTime() - one.age_ms, writes: one.writes_per_s, reads: one.reads_per_s })) ?? periods;
  }

  return (history) => {
    const now = clusterTime();
    // The time can go back when another node starts to serve the page.
    if (!document.hidden && Math.abs(now - loadedAt) >= PERIOD_MS) loadPeriods();

    const all = [...pointsOf(periods, history[0]?.at ?? now), ...history];
    const points = all.filter(({ at }) => now - at <= WINDOW_MINUTES.at(-1) * MINUTE_MS);
    for (const update of updates) update(points, history.at(-1), now);
  };
}

/** Adds one chart, and returns the function that updates it. */
function addChart(root, title, field, latencyField) {
  const value = h("strong", {});
  const latency = h("span", { class: "soft", title: "99th percentile latency on the slowest node" });
  const area = s("path", { class: "area" });
  const grid = s("path", { class: "grid", d: `M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT}H${WIDTH}` });
  const svg = s("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" }, grid, area);
  const rates = createAxis("rates", "0");
  const times = createAxis("times", "now");
  root.append(h("div", { class: "chart" }, h("p", {}, h("span", {}, title), value, latency), rates, svg, times));

  return (points, last, now) => {
    const scale = scaleOf(points, field, now);
    say(value, last ? `${number(last[field])}/s` : "–");
    say(latency, last?.[latencyField] ? `p99 ${duration(last[latencyField])}` : "");
    labelAxis(rates, scale.top, "/s");
    labelAxis(times, scale.minutes, " min ago");
    put(svg, "aria-label", `${title} in the last ${scale.minutes} minutes: peak ${number(scale.peak)} per second`);
    put(area, "d", outline(points, field, scale));
  };
}

const createAxis = (name, origin) => h("div", { class: `axis ${name}`, "aria-hidden": "true" }, h("span"), h("span"), h("span", {}, origin));

/** Labels the far end and the middle of an axis. */
function labelAxis({ children: [end, middle] }, value, unit) {
  say(end, number(value) + unit);
  say(middle, number(value / 2) + unit);
}

/**
 * The beginning and the end of each period, up to the time of the first report. An end is marked
 * with `isJoined`, so that the distance from its beginning is not drawn as a gap.
 */
const pointsOf = (periods, until) =>
  periods
    .filter(({ end }) => end - PERIOD_MS < until)
    .flatMap((one) => [{ ...one, at: one.end - PERIOD_MS }, { ...one, at: Math.min(one.end, until), isJoined: true }]);

/** The shortest axes with round labels that contain all points. */
function scaleOf(points, field, now) {
  const peak = Math.max(0, ...points.map((one) => one[field]));
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(1, peak)));
  const top = [2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((round) => round >= peak);
  const minutes = WINDOW_MINUTES.find((length) => points.every(({ at }) => now - at <= length * MINUTE_MS));
  return { peak, top, minutes, now };
}

/** The outline of a chart, with a gap where nothing was measured. */
export function outline(points, field, { top, minutes, now }) {
  // By time, so that old figures do not look recent after a pause.
  const x = (one) => (WIDTH * (1 - (now - one.at) / (minutes * MINUTE_MS))).toFixed(1);
  const y = (one) => (HEIGHT * (1 - one[field] / top)).toFixed(1);

  const parts = [];
  points.forEach((one, index) => {
    if (index === 0 || (!one.isJoined && one.at - points[index - 1].at > GAP_MS)) parts.push([]);
    parts.at(-1).push(one);
  });

  return parts.map((part) => `M${x(part[0])} ${HEIGHT}L${part.map((one) => `${x(one)} ${y(one)}`).join("L")}L${x(part.at(-1))} ${HEIGHT}Z`).join("");
}
