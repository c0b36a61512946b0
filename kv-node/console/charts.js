// The requests per second. The left half of a chart has the last hour, which the members remember, and the right half the last minutes.

import { request } from "./api.js";
import { duration, h, number, put, s, say, span } from "./dom.js";

/** How long each half goes back. */
export const RECENT_MS = 120_000;
const EARLIER_MS = 3_600_000;
/** The time that a figure of the members stands for. They are asked again as often. */
const PERIOD_MS = 30_000;
/** Reports that are further apart have a gap between them. */
const GAP_MS = 3000;
const WIDTH = 300;

const CHARTS = [
  ["Writes", "writes", "write_us"],
  ["Reads", "reads", "read_us"],
];

/** Two charts. Returns the function that updates them from the figures of the reports. */
export function charts(root) {
  const made = CHARTS.map(([title, field, slow]) => {
    const value = h("strong", {});
    const latency = h("span", { class: "soft" });
    const area = s("path", { class: "area" });
    const svg = s("svg", { viewBox: `0 0 ${WIDTH} 70`, preserveAspectRatio: "none", "aria-hidden": "true" }, area, s("path", { class: "divide", d: `M${WIDTH / 2} 0V70` }));
    root.append(h("div", { class: "chart" }, h("p", {}, h("span", {}, title), value, latency), svg, h("p", { class: "axis soft" }, [`${span(EARLIER_MS)} ago`, `${span(RECENT_MS)} ago`, "now"].map((time) => h("span", {}, time)))));
    return { field, slow, value, latency, area };
  });
  let [periods, due] = [[], 0];

  async function load() {
    due = Date.now() + PERIOD_MS;
    // Earlier releases remember nothing, and the reports say if the node is gone.
    const found = await request("GET", "/v1/cluster/load").then((response) => response.json(), () => null);
    periods = found?.map((one) => ({ end: Date.now() - one.age_ms, writes: one.writes_per_s, reads: one.reads_per_s })) ?? periods;
  }

  return (history) => {
    if (!document.hidden && Date.now() >= due) load();
    const [first, last] = [history[0], history.at(-1)];
    const all = [...pointsOf(periods, first?.at ?? Infinity), ...history];
    for (const { field, slow, value, latency, area } of made) {
      say(value, `${number(last?.[field] ?? 0)}/s`);
      say(latency, last?.[slow] ? `99 % take at most ${duration(last[slow])}` : "");
      put(area, "d", outline(all, field));
    }
  };
}

/** The beginning and the end of each period, up to the time of the first report. */
const pointsOf = (periods, until) =>
  periods
    .filter(({ end }) => end - PERIOD_MS < until)
    .flatMap((one) => [{ ...one, at: one.end - PERIOD_MS }, { ...one, at: Math.min(one.end, until), isJoined: true }]);

/** The outline of a chart, with a gap where nothing was measured. */
export function outline(points, field) {
  const top = Math.max(1, ...points.map((one) => one[field]));
  // By time, so that old figures do not look recent after a pause.
  const x = (one) => {
    const age = points.at(-1).at - one.at;
    const halves = age <= RECENT_MS ? age / RECENT_MS : 1 + (age - RECENT_MS) / (EARLIER_MS - RECENT_MS);
    return (WIDTH - (Math.min(2, halves) * WIDTH) / 2).toFixed(1);
  };
  const y = (one) => (68 - (one[field] / top) * 62).toFixed(1);
  const parts = [];
  points.forEach((one, index) => {
    if (index === 0 || (!one.isJoined && one.at - points[index - 1].at > GAP_MS)) parts.push([]);
    parts.at(-1).push(one);
  });
  return parts.map((part) => `M${x(part[0])} 70L${part.map((one) => `${x(one)} ${y(one)}`).join("L")}L${x(part.at(-1))} 70Z`).join("");
}
