// Members: adding, removing and promoting them, and transferring leadership.

import { etcd, request } from "./api.js";
import { health } from "./cluster.js";
import { command, h, keep, put, say } from "./dom.js";
import { variable } from "./shell.js";
import { change, matches, menu, omitted, row, searchField, table } from "./table.js";

/** Number of members that are shown. */
const ROWS_MAX = 100;
const ADD = "quorate member add NAME --peer-urls URL";
const REJOINS = " This demo then starts it again without data, and it joins as a new member.";
const PEER_URL = { required: true, placeholder: "http://10.0.0.4:2380" };

/** The characters that end a name in `ETCD_INITIAL_CLUSTER`. */
const NOT_IN_LISTS = /[,=]/;
const NAME = { required: true, placeholder: "n4", pattern: "[^,=]*", title: "A name without , and =" };

const COLUMNS = ["Name", "Role", "State", "Health", "Client URLs", "Peer URLs", "ID", "Planned change"];

const decimal = (id) => BigInt(`0x${id}`).toString();
const urls = (text) => text.split(",").map((url) => url.trim());

/** The settings with which to start a new member, as `quorate member add` prints them. */
function settings(name, { member, members }) {
  // The other members are recognized by their URLs.
  const listed = ({ ID, name: own = "" }) => (ID === member.ID ? name : NOT_IN_LISTS.test(own) ? BigInt(ID).toString(16) : own);
  const cluster = members.flatMap((one) => one.peerURLs.map((url) => `${listed(one)}=${url}`));
  return [
    variable("ETCD_NAME", name),
    variable("ETCD_INITIAL_CLUSTER", cluster.join()),
    variable("ETCD_INITIAL_ADVERTISE_PEER_URLS", member.peerURLs.join()),
    variable("ETCD_INITIAL_CLUSTER_STATE", "existing"),
  ].join("\n");
}

/** Whether a member leads or follows at the moment, if that is known. Its role says whether it has a vote. */
const state = ({ role, health }) => (role === "leader" ? "leader" : ["healthy", "impaired", "catching_up", "stalled"].includes(health) ? "follower" : "–");

/** The colour of a member's health, as on its card on the first page. */
const tone = ({ health }) => (health === "healthy" ? null : ["silent", "stalled", "impaired"].includes(health) ? "bad" : "warn");

const nameOf = (member) => member.name || member.id;

/** The texts of a member's row. */
const cells = (member) =>
  [nameOf(member), member.role === "learner" ? "learner" : "voter", state(member), health(member), member.client_urls.join(" "), member.peer_urls.join(" "), member.id, member.next ?? ""];

export function open(root, app) {
  const rows = h("tbody", {});
  const text = h("p", { class: "soft" });
  const note = h("p", { class: "soft", role: "status" });
  const search = searchField("Search members", () => app.report && draw(app));
  const list = table(COLUMNS, rows);
  const planned = list.querySelectorAll("th")[COLUMNS.length - 1];
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Members"), text),
    h("div", { class: "toolbar" }, search, h("button", { type: "button", onclick: add }, "Add a member")),
    h("section", { class: "card scroll" }, list, note),
    h("p", { class: "soft" }, "A majority of the voters elects the leader and commits each write. Learners replicate data but do not vote."),
    h("p", { class: "soft" }, "A node also joins automatically if it is started with --join. Autopilot, which runs on the leader, then makes it a voter if one is needed, and replaces or removes members that stay unreachable."),
  );

  async function add() {
    if (!(await app.unlock())) return;
    const answer = await app.ask(
      "Add a member",
      ["You will then see the settings with which to start it.", command(ADD)],
      [["name", "Name", NAME], ["url", "Peer URL", PEER_URL], ["role", "Role", { options: ["voter", "learner"] }]],
      "Add",
    );
    if (!answer) return;
    let added;
    const call = async () => (added = await etcd("cluster/member/add", { peerURLs: urls(answer.url), isLearner: answer.role === "learner" }));
    if (!(await app.attempt(call))) return;
    const explained = answer.role === "learner" ? "It does not vote until you promote it." : "It becomes a voter once it has caught up.";
    await app.ask(`Now start ${answer.name}`, [`Start it with these environment variables, unless it has --join. ${explained}`, command(settings(answer.name, added))], [], "Close");
  }

  function actions(member) {
    const { id } = member;
    const name = nameOf(member);
    const lead = {
      title: `Make ${name} the leader?`,
      explained: "Writes pause for a few milliseconds.",
      line: `quorate move-leader ${id}`,
      call: () => request("POST", `/v1/cluster/leader/${id}`),
      button: "Transfer leadership",
    };
    const promote = {
      title: `Make ${name} a voter?`,
      explained: "The learner must have caught up with the leader.",
      line: `quorate member promote ${id}`,
      call: () => etcd("cluster/member/promote", { ID: decimal(id) }),
      button: "Promote",
    };
    const move = {
      title: `Change the peer URL of ${name}?`,
      explained: "The other members will connect to the new URL.",
      line: `quorate member update ${id} --peer-urls URL`,
      fields: [["url", "New peer URL", { ...PEER_URL, value: member.peer_urls.join() }]],
      call: ({ url }) => etcd("cluster/member/update", { ID: decimal(id), peerURLs: urls(url) }),
      button: "Change",
    };
    const remove = {
      title: `Remove ${name}?`,
      explained: `Its data directory cannot be used again. The request is rejected if the cluster would lose quorum.${app.lesson.demo ? REJOINS : ""}`,
      line: `quorate member remove ${id}`,
      call: () => etcd("cluster/member/remove", { ID: decimal(id) }),
      button: "Remove",
    };
    const canLead = member.role === "voter" && !["silent", "stalled", "unstarted"].includes(member.health);
    const entry = (title, what, style) => [title, () => change(app, what), style];
    return [canLead && entry("Make leader", lead), member.role === "learner" && entry("Promote to voter", promote), entry("Change peer URL", move), entry("Remove the member", remove, "danger")];
  }

  const create = (member) => row(COLUMNS, menu(nameOf(member), () => actions(app.report.members.find(({ id }) => id === member.id))));

  function update(element, member) {
    cells(member).forEach((value, at) => say(element.children[at], value));
    put(element.children[COLUMNS.indexOf("Health")], "class", tone(member));
    element.children[COLUMNS.length - 1].hidden = planned.hidden;
  }

  function draw({ report }) {
    say(text, report.summary);
    planned.hidden = !report.members.some((member) => member.next);
    const found = report.members.filter((member) => matches(search, cells(member)));
    const shown = found.slice(0, ROWS_MAX);
    // A member gets its name when it starts, and its menu is named after it.
    keep(rows, shown, (member) => `${member.id} ${member.name}`, create, update);
    say(note, omitted("members", report.members.length, found.length, shown.length));
  }

  return { update: draw };
}
