// Follows one write: writes a test key, and draws when each member received, stored and applied it.
// This also works while the page is read-only, so that newcomers can follow a write at once: the key is a new one below
// quorate/trace/, and is deleted again.

import { reason, request } from "./api.js";
import { duration, h, number, say, setBusy } from "./dom.js";

const STAGES = {
  sent: "request sent",
  balanced: "request forwarded",
  received: "request received",
  forwarded: "request forwarded to the leader",
  appended: "appended to the log",
  synced: "synced to disk",
  committed: "committed by a majority",
  applied: "applied",
  watched: "event sent to watchers",
  answered: "response sent",
  returned: "response forwarded",
  arrived: "response received",
};

/** A button, and the picture that it draws. `leader()` returns the name of the leader. */
export function panel(leader) {
  const result = h("div", { "aria-live": "polite" });
  const button = h("button", { type: "button", onclick: follow }, "Write a test key");
  const text = h("p", { class: "soft" }, "See how a write travels from your browser to a majority of the disks and back.");
  async function follow() {
    setBusy(button, true);
    try {
      const response = await request("POST", "/v1/cluster/trace");
      draw(result, await response.json(), await network(), leader());
    } catch (error) {
      result.replaceChildren(h("p", { class: "bad" }, reason(error)));
    } finally {
      setBusy(button, false);
      say(button, "Write another one");
    }
  }
  return h("div", { class: "trace" }, text, button, result);
}

/**
 * The time to the node and back in microseconds, and how much of it lies behind the balancer, if there is one. Measured with the fastest
 * of several requests that need no other node.
 */
async function network() {
  let fastest = { whole: Infinity, behind: null };
  for (let count = 0; count < 5; count++) {
    const sent = performance.now();
    const response = await request("GET", "/version");
    await response.text();
    const whole = (performance.now() - sent) * 1000;
    const behind = /^upstream;dur=([\d.]+)$/.exec(response.headers.get("server-timing"));
    if (whole < fastest.whole) fastest = { whole, behind: behind && Math.min(behind[1] * 1000, whole) };
  }
  return fastest;
}

/** Adds the way from the browser to the node and back. All times count from when the browser sent the request. */
function complete(trace, { whole, behind }) {
  const arrives = whole / 2;
  const answered = arrives + trace.total_us;
  const at = (member, stage, at_us) => ({ member, stage, at_us });
  const [there, back] = behind === null ? [[], []] : [[at("balancer", "balanced", arrives - behind / 2)], [at("balancer", "returned", answered + behind / 2)]];
  const nodes = trace.steps.map((step) => ({ ...step, at_us: step.at_us + arrives }));
  // Of steps at the same time, the cause comes first.
  const steps = [at("browser", "sent", 0), ...there, ...nodes, ...back, at("browser", "arrived", answered + arrives)];
  return steps.sort((a, b) => a.at_us - b.at_us);
}

function draw(root, trace, way, leader) {
  const time = ({ member, at_us }) => `${["browser", trace.received_by].includes(member) ? "" : "≈ "}${duration(at_us)}`;
  const total_us = trace.total_us + way.whole;
  const steps = complete(trace, way).filter((step) => step.at_us <= total_us * 3);
  const end = Math.max(...steps.map((step) => step.at_us), 1);
  const members = [...new Set(steps.map((step) => step.member))];
  const rows = members.map((member) => {
    const own = steps.filter((step) => step.member === member);
    const marks = own.map((step) => {
      const mark = h("i", { class: step.stage, title: `${time(step)}: ${STAGES[step.stage]}` });
      mark.style.left = `${(step.at_us / end) * 100}%`;
      return mark;
    });
    return h("div", { class: "way" }, h("span", {}, h("strong", {}, member), member === leader && h("small", { class: "soft" }, " leader")), h("div", {}, marks));
  });
  const list = steps.map((step) =>
    h("li", { class: step.stage }, h("span", {}, time(step)), h("span", {}, h("strong", {}, step.member), ` ${STAGES[step.stage] ?? step.stage}`)),
  );
  root.replaceChildren(
    h("p", {}, "Completed in ", h("strong", {}, duration(total_us)), `, as entry ${number(trace.index)} of the log.`),
    ...rows,
    h("ol", { class: "steps" }, list),
    h("p", { class: "soft" }, "≈ estimated: the clocks of different machines cannot be compared exactly."),
  );
}
