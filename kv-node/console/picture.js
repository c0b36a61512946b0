// The members in a ring, with the heartbeats of the leader, and the links and disks that are
// faulty.
//
// `s` creates an SVG element, `say` sets its text, and `put` sets an attribute. `keep` maintains
// one child element for each item of a list.

import { duration, keep, put, s, say } from "./dom.js";

/** Interval between reports. */
const REPORTS_MS = 1000;
/** Centre and vertical radius of the ring, and the ratio of its width to its height. */
const RING = { x: 200, y: 150, radius: 102, aspectRatio: 1.35 };
/** A dashed line looks the same after this many steps: its pattern is 12px long, and moves 4px. */
const DASH_STEPS = 3;
/** Size of a label, which is as wide as its characters. */
const LABEL = { character: 6.2, margin: 12, height: 17 };

/**
 * The most characters of a name that fit into a circle, its largest font size, and the limit on
 * font size times characters.
 */
const NAME = { charsMax: 12, sizeMax: 15, room: 106 };

const ROLES = { leader: "leader", voter: "follower", learner: "learner" };
export const HEALTH = {
  healthy: "",
  impaired: "impaired",
  catching_up: "catching up",
  stalled: "stalled",
  silent: "unreachable",
  unstarted: "never started",
  no_leader: "no leader",
};

/**
 * What a link is labelled with for each finding. A member that is down is drawn as that, without
 * its links.
 */
const LINK_LABELS = {
  "link-broken": "cut",
  "link-drops-large-packets": "drops large packets",
  "link-slow": "slow",
  "link-thin": "low bandwidth",
  "link-loses-packets": "packet loss",
  "peer-port-closed": "port closed",
  "cannot-connect": "blocked",
  "wrong-address": "wrong address",
  "other-cluster": "other cluster",
  "dns-differs": "wrong address",
  "tls-fails": "TLS error",
  "dns-fails": "DNS error",
};
/** What a member is labelled with for each finding about its disk. */
const DISK_LABELS = { "disk-stalled": "disk stalled", "disk-full": "disk full", "store-damaged": "data damaged", "disk-slow": "disk slow" };

/** The label of a member: its health, or its role if it is healthy. */
export const word = (member) => HEALTH[member.health] || ROLES[member.role];

function ringPositions(count) {
  if (count === 1) return [{ x: RING.x, y: RING.y }];
  const ring = Array.from({ length: count }, (_, index) => {
    const angle = (index / count) * 2 * Math.PI - Math.PI / 2;
    return { x: RING.x + RING.radius * RING.aspectRatio * Math.cos(angle), y: RING.y + RING.radius * Math.sin(angle) };
  });

  // An odd number of members leaves more space below than above.
  const lowest = Math.max(...ring.map((place) => place.y));
  const down = (RING.y + RING.radius - lowest) / 2;
  return ring.map((place) => ({ ...place, y: place.y + down }));
}

const isDown = (member) => member.health === "silent" || member.health === "unstarted";

/** Draws a report into `svg`, and reuses the elements of the previous one. */
export function picture(svg, app, report) {
  const { members } = report;
  const positions = new Map(ringPositions(members.length).map((place, index) => [members[index].id, place]));
  const faults = faultsOf(report, positions);

  const nameOf = (id) => members.find((member) => member.id === id).name;
  const states = [...members.map((member) => `${member.name}: ${word(member)}`), ...faults.map(({ ids, text }) => `${ids.map(nameOf).join(" to ")}: ${text}`)];
  put(svg, "aria-label", `${report.summary}. ${states.join(", ")}`);

  if (!svg.firstChild) svg.append(s("g"), s("g"), s("g"), s("g"), s("g"));
  // The lines move with each report. An animation would keep a processor busy.
  svg.style.setProperty("--beat", Math.round(app.at / REPORTS_MS) % DASH_STEPS);
  const [lines, broken, dots, times, labels] = svg.children;
  drawFaults(broken, labels, faults, positions);

  // A leader that was removed is no longer a member.
  const followers = positions.has(report.leader) ? members.filter((member) => member.id !== report.leader) : [];
  keep(lines, followers, (member) => `${report.leader}-${member.id}`, createLine, (element, member) => {
    const [from, to] = [positions.get(report.leader), positions.get(member.id)];
    put(element.firstChild, "d", `M${from.x} ${from.y}L${to.x} ${to.y}`);
    const isFaulty = faults.some(({ ids }) => ids.includes(report.leader) && ids.includes(member.id));
    put(element, "class", isDown(member) ? "link out" : "link");
    put(element, "visibility", isFaulty ? "hidden" : null);
  });

  // Round-trip times are drawn inside the followers' circles, where no line crosses them.
  keep(times, followers, (member) => member.id, () => s("text", { class: "took" }), (element, member) => {
    const { x, y } = positions.get(member.id);
    put(element, "x", x);
    put(element, "y", y + 22);
    say(element, isDown(member) || !member.round_trip_us ? "" : duration(member.round_trip_us));
  });

  keep(dots, members, (member) => member.id, createMemberDot, (element, member) => {
    const { x, y } = positions.get(member.id);
    put(element, "transform", `translate(${x} ${y})`);
    put(element, "class", `dot ${member.role}${isDown(member) ? " out" : ""}${member.health === "no_leader" ? " lost" : ""}${["stalled", "impaired"].includes(member.health) ? ` ${member.health}` : ""}`);
    drawName(element.children[1], member.name || "new");
    say(element.lastChild, `${member.name || "new"}: ${word(member)}`);
    say(element.children[2], word(member));
  });
}

/**
 * Shrinks a name to fit its circle. A very long one keeps its end, which is where the names of
 * replicas differ.
 */
function drawName(element, name) {
  const chars = [...name];
  const shown = chars.length > NAME.charsMax ? ["…", ...chars.slice(1 - NAME.charsMax)] : chars;
  say(element, shown.join(""));
  element.style.fontSize = `${Math.min(NAME.sizeMax, NAME.room / shown.length)}px`;
}

/**
 * One fault for each link or member at most, the most urgent. Each has its `text`, and the `ids` of
 * one member or two.
 */
function faultsOf({ problems }, positions) {
  const found = new Map();
  for (const { code, links = [], culprits = [] } of problems) {
    const text = LINK_LABELS[code] ?? DISK_LABELS[code];
    // A finding about links has pairs of members. One about disks has single members, its culprits.
    for (const ids of !text ? [] : LINK_LABELS[code] ? links : culprits.map((id) => [id])) {
      const key = [...ids].sort().join();
      if (!found.has(key) && ids.every((id) => positions.has(id))) found.set(key, { key, ids, text });
    }
  }
  return [...found.values()];
}

function drawFaults(lines, labels, faults, positions) {
  const links = faults.filter(({ ids }) => ids.length === 2);
  keep(lines, links, ({ key }) => key, () => s("g", { class: "fault" }, s("path")), (element, { ids }) => {
    const [from, to] = ids.map((id) => positions.get(id));
    put(element.firstChild, "d", `M${from.x} ${from.y}L${to.x} ${to.y}`);
  });

  keep(labels, faults, ({ key }) => key, () => s("g", { class: "fault" }, s("rect", { rx: 5, y: -12, height: LABEL.height }), s("text")), (element, { ids, text }) => {
    // In the middle of a link, or on the lower edge of a member.
    const [from, to = { x: from.x, y: from.y + 80 }] = ids.map((id) => positions.get(id));
    const width = text.length * LABEL.character + LABEL.margin;
    put(element, "transform", `translate(${(from.x + to.x) / 2} ${(from.y + to.y) / 2 + 3})`);
    put(element.firstChild, "x", -width / 2);
    put(element.firstChild, "width", width);
    say(element.lastChild, text);
  });
}

const createLine = () => s("g", {}, s("path"));

/** A member's circle. A click scrolls to its card, and keeps the URL, which names the page. */
const createMemberDot = (member) => s("a", { href: "#/", onclick: (event) => (event.preventDefault(), showCard(member)) }, s("circle", { r: 40 }), s("text", { y: -4 }), s("text", { y: 10, class: "small" }), s("title"));

function showCard({ id }) {
  const card = document.getElementById(`member-${id}`);
  card.scrollIntoView({ block: "center" });
  card.focus({ preventScroll: true });
}
