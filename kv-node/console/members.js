// Members: adding, removing and promoting them, and transferring leadership.

import { etcd, request } from "./api.js";
import { health } from "./cluster.js";
import { action, command, endpoints, h, keep, put, say } from "./dom.js";
import { variable } from "./shell.js";

const ADD = "quorate member add NAME --peer-urls URL";
const REJOINS = " This demo then starts it again without data, and it joins as a new member.";
const PEER_URL = { required: true, placeholder: "http://10.0.0.4:2380" };

/** The characters that end a name in `ETCD_INITIAL_CLUSTER`. */
const NOT_IN_LISTS = /[,=]/;
const NAME = { required: true, placeholder: "n4", pattern: "[^,=]*", title: "A name without , and =" };

const COLUMNS = ["Name", "Role", "State", "Health", "Addresses", "Planned change"];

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
const state = ({ role, health }) => (role === "leader" ? "leader" : ["healthy", "catching_up", "stalled"].includes(health) ? "follower" : "–");

/** The colour of a member's health, as on its card on the first page. */
const tone = ({ health }) => (health === "healthy" ? null : ["silent", "stalled"].includes(health) ? "bad" : "warn");

export function open(root, app) {
  const rows = h("tbody", {});
  const text = h("p", { class: "soft" });
  const titles = COLUMNS.map((title) => h("th", {}, title));
  const planned = titles.at(-1);
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Members"), text),
    h("div", { class: "toolbar" }, action("Add a member", ADD, add, "")),
    endpoints(),
    h("section", { class: "card scroll" }, h("table", {}, h("thead", {}, h("tr", {}, titles, h("th", {}))), rows)),
    h("p", { class: "soft" }, "The role says who counts: a majority of the voters elects the leader and stores each write, while learners only copy the data. The state says who leads at the moment."),
    h("p", { class: "soft" }, "A node also joins automatically if it is started with --join. Autopilot, which runs on the leader, then makes it a voter if one is needed, and replaces or removes members that stay unreachable."),
  );

  /** A button for a change, which asks for confirmation and for the fields. `line` is the equivalent command, `call` gets the answers. */
  function change(name, line, { title, explained, fields = [], call, button = name, style }) {
    async function run() {
      if (!(await app.unlock())) return;
      const answer = await app.ask(title, [explained, command(line)], fields, button);
      if (answer) await app.attempt(() => call(answer));
    }
    return action(name, line, run, style);
  }

  async function add() {
    if (!(await app.unlock())) return;
    const answer = await app.ask(
      "Add a member",
      ["You will then see the settings with which to start it.", command(ADD)],
      [["name", "Its name", NAME], ["url", "Its peer URL", PEER_URL], ["role", "Role", { options: ["voter", "learner"] }]],
      "Add",
    );
    if (!answer) return;
    let added;
    const call = async () => (added = await etcd("cluster/member/add", { peerURLs: urls(answer.url), isLearner: answer.role === "learner" }));
    if (!(await app.attempt(call))) return;
    const explained = answer.role === "learner" ? "It does not vote until you promote it." : "It becomes a voter once it has caught up.";
    await app.ask(`Now start ${answer.name}`, [`Start it with these environment variables. ${explained}`, command(settings(answer.name, added))], [], "Close");
  }

  // On a phone, the name of its column stands before each value.
  const create = () => h("tr", {}, COLUMNS.map((title) => h("td", { "data-title": title })), h("td", {}));

  function update(row, member) {
    const { id } = member;
    const name = member.name || id;
    const cells = [name, member.role === "learner" ? "learner" : "voter", state(member), health(member), [...member.client_urls, ...member.peer_urls].join(" "), member.next ?? ""];
    cells.forEach((value, at) => say(row.children[at], value));
    put(row.children[COLUMNS.indexOf("Health")], "class", tone(member));
    row.children[cells.length - 1].hidden = planned.hidden;
    // What the buttons depend on. Otherwise they stay, so that they do not disappear under the pointer.
    const canLead = member.role === "voter" && !["silent", "stalled", "unstarted"].includes(member.health);
    const signature = [name, member.role, canLead, ...member.peer_urls].join(" ");
    const actions = row.lastChild;
    if (actions.dataset.signature === signature) return;
    actions.dataset.signature = signature;
    const lead = () =>
      change("Make leader", `quorate move-leader ${id}`, {
        title: `Make ${name} the leader?`,
        explained: "Writes pause for a few milliseconds.",
        call: () => request("POST", `/v1/cluster/leader/${id}`),
        button: "Transfer leadership",
      });
    const promote = () =>
      change("Promote", `quorate member promote ${id}`, {
        title: `Make ${name} a voter?`,
        explained: "Only possible once it has caught up.",
        call: () => etcd("cluster/member/promote", { ID: decimal(id) }),
      });
    const move = change("Change address", `quorate member update ${id} --peer-urls URL`, {
      title: `Change the peer URL of ${name}?`,
      explained: "The other members then look for it there.",
      fields: [["url", "Its new peer URL", { ...PEER_URL, value: member.peer_urls.join() }]],
      call: ({ url }) => etcd("cluster/member/update", { ID: decimal(id), peerURLs: urls(url) }),
      button: "Change",
    });
    const remove = change("Remove", `quorate member remove ${id}`, {
      title: `Remove ${name}?`,
      explained: `Its data directory cannot be used again. The cluster refuses if the remaining members would have no majority.${app.lesson.demo ? REJOINS : ""}`,
      call: () => etcd("cluster/member/remove", { ID: decimal(id) }),
      style: "quiet danger",
    });
    actions.replaceChildren(...(canLead ? [lead()] : []), ...(member.role === "learner" ? [promote()] : []), move, remove);
  }

  return {
    update({ report }) {
      say(text, report.summary);
      planned.hidden = !report.members.some((member) => member.next);
      keep(rows, report.members, (member) => member.id, create, update);
    },
  };
}
