// Draws the members in a ring, with the heartbeats of the leader and any faulty links and disks.
// The data comes from the cluster status report, which the page receives once a second.

import {
  duration as formatMicroseconds,
  keep as syncChildren,
  put as setAttribute,
  s as svgElement,
  say as setText,
} from "./dom.js";

/** Interval between reports. */
const REPORT_INTERVAL_MS = 1000;
/** Centre and vertical radius of the ring, and the ratio of its width to its height. */
const RING = { x: 200, y: 150, radius: 102, aspectRatio: 1.35 };
const MEMBER_RADIUS = 40;
/** A dashed line looks the same after this many steps: its pattern is 12px long, and moves 4px. */
const DASH_STEPS = 3;
/** Size of a label, which is as wide as its characters. */
const LABEL_SIZE = { widthPerChar: 6.2, margin: 12, height: 17 };

/** The limits within which a member's name fits into its circle. */
const NAME_LIMITS = { charsMax: 12, fontSizeMax: 15, fontSizeTimesCharsMax: 106 };

const ROLE_LABELS = { leader: "leader", voter: "follower", learner: "learner" };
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
 * What a link is labelled with for each finding. A member that is down is marked itself, so its
 * links get no labels.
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
export const word = (member) => HEALTH[member.health] || ROLE_LABELS[member.role];

function ringPositions(count) {
  if (count === 1) return [{ x: RING.x, y: RING.y }];
  const ring = Array.from({ length: count }, (_, index) => {
    const angle = (index / count) * 2 * Math.PI - Math.PI / 2;
    return { x: RING.x + RING.radius * RING.aspectRatio * Math.cos(angle), y: RING.y + RING.radius * Math.sin(angle) };
  });

  // An odd number of members leaves more space below than above.
  const lowest = Math.max(...ring.map((position) => position.y));
  const shiftDown = (RING.y + RING.radius - lowest) / 2;
  return ring.map((position) => ({ ...position, y: position.y + shiftDown }));
}

const isDown = (member) => member.health === "silent" || member.health === "unstarted";

/** The CSS class for a member's health with a leading space, or an empty string. */
function healthClassSuffix(member) {
  if (isDown(member)) return " out";
  if (member.health === "no_leader") return " lost";
  return ["stalled", "impaired"].includes(member.health) ? ` ${member.health}` : "";
}

/** Draws a report into `svg`, and reuses the elements of the previous one. */
export function picture(svg, app, report) {
  const { members } = report;
  const positions = new Map(ringPositions(members.length).map((position, index) => [members[index].id, position]));
  const faults = faultsOf(report, positions);

  const nameOf = (id) => members.find((member) => member.id === id).name;
  const stateTexts = [...members.map((member) => `${member.name}: ${word(member)}`), ...faults.map(({ ids, text }) => `${ids.map(nameOf).join(" to ")}: ${text}`)];
  setAttribute(svg, "aria-label", `${report.summary}. ${stateTexts.join(", ")}`);

  if (!svg.firstChild) svg.append(svgElement("g"), svgElement("g"), svgElement("g"), svgElement("g"), svgElement("g"));
  // The dashes of the heartbeat lines advance one step with each report, which arrived at `app.at`.
  // A CSS animation would keep a processor busy.
  svg.style.setProperty("--beat", Math.round(app.at / REPORT_INTERVAL_MS) % DASH_STEPS);
  const [heartbeatLayer, faultLineLayer, memberLayer, roundTripLayer, faultLabelLayer] = svg.children;
  drawFaults(faultLineLayer, faultLabelLayer, faults, positions);

  // A leader that was removed is no longer a member.
  const followers = positions.has(report.leader) ? members.filter((member) => member.id !== report.leader) : [];
  syncChildren(heartbeatLayer, followers, (member) => `${report.leader}-${member.id}`, createLine, (element, member) => {
    const [from, to] = [positions.get(report.leader), positions.get(member.id)];
    setAttribute(element.firstChild, "d", `M${from.x} ${from.y}L${to.x} ${to.y}`);
    const isFaulty = faults.some(({ ids }) => ids.includes(report.leader) && ids.includes(member.id));
    setAttribute(element, "class", isDown(member) ? "link out" : "link");
    setAttribute(element, "visibility", isFaulty ? "hidden" : null);
  });

  // Round-trip times are drawn inside the followers' circles, where no line crosses them.
  syncChildren(roundTripLayer, followers, (member) => member.id, () => svgElement("text", { class: "took" }), (element, member) => {
    const { x, y } = positions.get(member.id);
    setAttribute(element, "x", x);
    setAttribute(element, "y", y + 22);
    setText(element, isDown(member) || !member.round_trip_us ? "" : formatMicroseconds(member.round_trip_us));
  });

  syncChildren(memberLayer, members, (member) => member.id, createMemberCircle, (element, member) => {
    const { x, y } = positions.get(member.id);
    setAttribute(element, "transform", `translate(${x} ${y})`);
    setAttribute(element, "class", `dot ${member.role}${healthClassSuffix(member)}`);
    const [_circle, nameText, stateText, tooltip] = element.children;
    drawName(nameText, shortName(member.name, members.map(({ name }) => name)) || "new");
    setText(tooltip, `${member.name || "new"}: ${word(member)}`);
    setText(stateText, word(member));
  });
}

/**
 * A long name without its domain, and with only its last two words: `node-1` for Compose's
 * `quorate-kv-node-1`. Each step is taken only if the members' names stay distinct.
 * @type {(name: string, names: string[]) => string}
 */
function shortName(name, names) {
  const withoutDomain = (text) => text.replace(/^(\D[^.]*)\..*/, "$1");
  const lastWords = (text) => withoutDomain(text).replace(/^.*[-_](?=[a-z][^-_]*[-_][^-_]+$)/i, "");
  if (name.length <= NAME_LIMITS.fontSizeTimesCharsMax / NAME_LIMITS.fontSizeMax) return name;

  const shorten = [lastWords, withoutDomain].find((step) => new Set(names.map(step)).size === new Set(names).size);
  return shorten ? shorten(name) : name;
}

/**
 * Shrinks a name to fit its circle. A very long one keeps its end, which is where the names of
 * replicas differ.
 */
function drawName(element, name) {
  const chars = [...name];
  const shownChars = chars.length > NAME_LIMITS.charsMax ? ["…", ...chars.slice(1 - NAME_LIMITS.charsMax)] : chars;
  setText(element, shownChars.join(""));
  element.style.fontSize = `${Math.min(NAME_LIMITS.fontSizeMax, NAME_LIMITS.fontSizeTimesCharsMax / shownChars.length)}px`;
}

/**
 * One fault for each link or member at most, the most urgent. Each has its `text`, and the `ids` of
 * one member or two.
 */
function faultsOf({ problems }, positions) {
  const faultsByKey = new Map();
  for (const { code, links = [], culprits = [] } of problems) {
    const text = LINK_LABELS[code] ?? DISK_LABELS[code];
    if (!text) continue;

    // A finding about links has pairs of members. One about disks has single members, its culprits.
    const affectedIdGroups = LINK_LABELS[code] ? links : culprits.map((id) => [id]);
    for (const ids of affectedIdGroups) {
      const key = [...ids].sort().join();
      if (!faultsByKey.has(key) && ids.every((id) => positions.has(id))) faultsByKey.set(key, { key, ids, text });
    }
  }
  return [...faultsByKey.values()];
}

function drawFaults(faultLineLayer, faultLabelLayer, faults, positions) {
  const links = faults.filter(({ ids }) => ids.length === 2);
  syncChildren(faultLineLayer, links, ({ key }) => key, () => svgElement("g", { class: "fault" }, svgElement("path")), (element, { ids }) => {
    const [from, to] = ids.map((id) => positions.get(id));
    setAttribute(element.firstChild, "d", `M${from.x} ${from.y}L${to.x} ${to.y}`);
  });

  syncChildren(faultLabelLayer, faults, ({ key }) => key, () => svgElement("g", { class: "fault" }, svgElement("rect", { rx: 5, y: -12, height: LABEL_SIZE.height }), svgElement("text")), (element, { ids, text }) => {
    // In the middle of a link, or on the lower edge of a member.
    const [from, to = { x: from.x, y: from.y + 2 * MEMBER_RADIUS }] = ids.map((id) => positions.get(id));
    const width = text.length * LABEL_SIZE.widthPerChar + LABEL_SIZE.margin;
    setAttribute(element, "transform", `translate(${(from.x + to.x) / 2} ${(from.y + to.y) / 2 + 3})`);
    setAttribute(element.firstChild, "x", -width / 2);
    setAttribute(element.firstChild, "width", width);
    setText(element.lastChild, text);
  });
}

const createLine = () => svgElement("g", {}, svgElement("path"));

/** A member's circle. A click scrolls to its card, and keeps the URL, which names the page. */
const createMemberCircle = (member) => svgElement("a", { href: "#/", onclick: (event) => (event.preventDefault(), showCard(member)) }, svgElement("circle", { r: MEMBER_RADIUS }), svgElement("text", { y: -4 }), svgElement("text", { y: 10, class: "small" }), svgElement("title"));

/** @type {(member: { id: string }) => void} */
export function showCard({ id }) {
  const card = document.getElementById(`member-${id}`);
  card.scrollIntoView({ block: "center" });
  card.focus({ preventScroll: true });
}
