// Users, roles and their permissions.

import { decodeBytes, encode, etcd, isAboutLogin, isTemporary, prefixEnd, reason, Refused, text } from "./api.js";
import { action, command, endpoints, h, quoted, say } from "./dom.js";

export function open(root, app) {
  const state = h("p", { class: "soft" }, "Loading …");
  const toggle = h("div", {});
  const users = h("ul", { class: "plain" });
  const roles = h("ul", { class: "plain" });
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Users"), state),
    h("div", { class: "toolbar" }, addUser(), addRole(), toggle),
    endpoints(),
    h("div", { class: "columns" }, h("section", { class: "card" }, h("h2", {}, "Users"), users), h("section", { class: "card" }, h("h2", {}, "Roles"), roles)),
  );

  /**
   * A button for a change, which asks for confirmation and for the fields. `line` is the equivalent command, `call` gets the answers.
   */
  function change(name, line, { title, explained, fields = [], call, button = name, style }) {
    async function run() {
      if (!(await app.unlock())) return;
      const answer = await app.ask(title, [explained, command(line)].filter(Boolean), fields, button);
      if (!answer) return;
      await app.attempt(() => call(answer));
      await start();
    }
    return action(name, line, run, style);
  }

  async function load() {
    const status = await etcd("auth/status");
    say(state, status.enabled ? "Authentication is enabled: every request needs a user." : "Authentication is disabled: everybody can do everything.");
    toggle.replaceChildren(authentication(status.enabled));
    const [{ users: names = [] }, { roles: kinds = [] }] = await Promise.all([etcd("auth/user/list"), etcd("auth/role/list")]);
    const details = await Promise.all(names.map((name) => etcd("auth/user/get", { name })));
    users.replaceChildren(...names.map((name, at) => user(name, details[at].roles ?? [], kinds)));
    const granted = await Promise.all(kinds.map((role) => etcd("auth/role/get", { role })));
    roles.replaceChildren(...kinds.map((name, at) => role(name, granted[at].perm ?? [])));
    if (!names.length) users.append(h("li", { class: "soft" }, "There are no users."));
    if (!kinds.length) roles.append(h("li", { class: "soft" }, "There are no roles."));
  }

  function authentication(isEnabled) {
    if (isEnabled) {
      return change("Disable authentication", "quorate auth disable", {
        title: "Disable authentication?",
        explained: "Everybody who reaches a node can then read and change everything.",
        call: () => etcd("auth/disable"),
        button: "Disable",
      });
    }
    return change("Enable authentication", "quorate auth enable", {
      title: "Enable authentication?",
      explained: "This needs a user root with the role root. Programs without a user are rejected from then on.",
      call: () => etcd("auth/enable"),
      button: "Enable",
    });
  }

  function user(name, own, kinds) {
    const others = [...new Set([...kinds, "root"])].filter((kind) => !own.includes(kind));
    const grant = () =>
      change("Grant a role", `quorate user grant-role ${quoted(name)} ROLE`, {
        title: `Grant a role to ${name}`,
        fields: [["role", "Role", { options: others }]],
        call: ({ role }) => etcd("auth/user/grant", { user: name, role }),
        button: "Grant",
      });
    const revoke = (role) =>
      change(`Revoke ${role}`, `quorate user revoke-role ${quoted(name)} ${quoted(role)}`, {
        title: `Take the role ${role} from ${name}?`,
        call: () => etcd("auth/user/revoke", { name, role }),
        button: "Revoke",
      });
    const password = change("Password", `quorate user passwd ${quoted(name)}`, {
      title: `New password for ${name}`,
      explained: "All its tokens become invalid.",
      fields: [["password", "Password", { type: "password", required: true, autocomplete: "new-password" }]],
      call: (answer) => etcd("auth/user/changepw", { name, password: answer.password }),
      button: "Change",
    });
    const remove = change("Delete", `quorate user delete ${quoted(name)}`, {
      title: `Delete the user ${name}?`,
      call: () => etcd("auth/user/delete", { name }),
      style: "quiet danger",
    });
    const roles = own.length ? own.join(", ") : "no role";
    return h("li", {}, h("p", {}, h("strong", {}, name), h("span", { class: "soft" }, ` · ${roles}`)), others.length > 0 && grant(), own.map(revoke), password, remove);
  }

  function role(name, permissions) {
    const grant = () =>
      change("Add a permission", `quorate role grant-permission ${quoted(name)} readwrite KEY --prefix`, {
        title: `Permission for ${name}`,
        explained: "Leave the key empty for all keys. Without --prefix, the command is for KEY only; with a second key, for the range up to it.",
        fields: [["kind", "Allow to", { options: ["READWRITE", "READ", "WRITE"] }], ["which", "For", { options: Object.keys(RANGES) }], ["key", "Key"], ["end", "End of the range, which is not part of it; empty for all later keys"]],
        call: ({ kind, which, key, end }) => {
          // It would be ignored, and the permission be for other keys than expected.
          if (end && which !== RANGE) throw new Refused(400, { message: "Only a range has an end." });
          return etcd("auth/role/grant", { name, perm: { permType: kind, ...RANGES[which](key, end) } });
        },
        button: "Grant",
      });
    const revoke = (one) =>
      change("Revoke", `quorate role revoke-permission ${quoted(name)} ${keysOf(one)}`, {
        title: "Revoke this permission?",
        explained: permission(one),
        call: () => etcd("auth/role/revoke", { role: name, key: one.key, range_end: one.range_end ?? "" }),
      });
    const remove = change("Delete", `quorate role delete ${quoted(name)}`, {
      title: `Delete the role ${name}?`,
      call: () => etcd("auth/role/delete", { role: name }),
      style: "quiet danger",
    });
    const list = permissions.map((one) => [h("p", { class: "soft" }, permission(one)), revoke(one)]);
    return h("li", {}, h("p", {}, h("strong", {}, name)), name === "root" ? h("p", { class: "soft" }, "everything") : [...list.flat(), grant()], remove);
  }

  function addUser() {
    return change("Add a user", "quorate user add NAME", {
      title: "Add a user",
      explained: "Without a password, the user can only log in with a certificate.",
      fields: [["name", "Name", { required: true }], ["password", "Password", { type: "password", autocomplete: "new-password" }]],
      call: ({ name, password }) => etcd("auth/user/add", { name, password, options: { no_password: !password } }),
      button: "Add",
      style: "",
    });
  }

  function addRole() {
    return change("Add a role", "quorate role add NAME", {
      title: "Add a role",
      explained: "Roles contain permissions, and users have roles.",
      fields: [["name", "Name", { required: true }]],
      call: ({ name }) => etcd("auth/role/add", { name }),
      button: "Add",
      style: "",
    });
  }

  let isIncomplete = false;
  function start() {
    isIncomplete = false;
    return load().catch((error) => {
      say(state, isAboutLogin(error) ? "Log in to see users and roles." : reason(error));
      isIncomplete = isTemporary(error);
    });
  }
  start();
  return { update: () => isIncomplete && start() };
}

const RANGE = "the keys from this one on";
/** The keys of a new permission, by the choice in its form. Zero bytes stand for the first key and for no end. */
const RANGES = {
  "all keys that begin with this one": (key) => ({ key: key ? encode(key) : "AA==", range_end: prefixEnd(key) }),
  "only this key": (key) => ({ key: encode(key) }),
  [RANGE]: (key, end) => ({ key: key ? encode(key) : "AA==", range_end: end ? encode(end) : "AA==" }),
};

const VERBS = { READ: "read", WRITE: "write", READWRITE: "read and write" };

/** `read and write all keys that begin with app/` */
function permission({ permType = "READ", key, range_end }) {
  const name = text(decodeBytes(key));
  const end = range_end ? text(decodeBytes(range_end)) : "";
  const which = !range_end ? name : name === "\0" && end === "\0" ? "all keys" : range_end === prefixEnd(name) ? `all keys that begin with ${name}` : `keys from ${name} to ${end}`;
  return `${VERBS[permType]} ${which}`;
}

/** The keys of a permission as arguments of a command. */
function keysOf({ key, range_end }) {
  const name = text(decodeBytes(key));
  const end = range_end ? text(decodeBytes(range_end)) : "";
  if (!end) return quoted(name);
  if (end === "\0") return name === "\0" ? "'' --prefix" : `${quoted(name)} --from-key`;
  return range_end === prefixEnd(name) ? `${quoted(name)} --prefix` : `${quoted(name)} ${quoted(end)}`;
}
