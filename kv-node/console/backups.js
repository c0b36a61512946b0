// Shows the scheduled backups, the archive and the standby. Takes a backup and saves it on this
// computer.

import { decodeBytes, etcd, isAboutLogin, isDenied, reason, Refused, stream } from "./api.js";
import { archiveCard, RESTORE_FLAGS, standbyCard } from "./archive.js";
import { clusterTime } from "./clock.js";
import { bytes, command, h, number, put, saveFile, say, setBusy, setCommand } from "./dom.js";
import { scheduleCard } from "./schedule.js";

/** Larger backups do not fit into the memory of a page. */
const BYTES_MAX = 1 << 30;

/** Starts the first of three nodes with a restored backup. */
const START = "quorate node --name n1 --data-dir DIR --listen-client-urls http://A:2379 --advertise-client-urls http://A:2379 --listen-peer-urls http://A:2380 --initial-advertise-peer-urls http://A:2380 --initial-cluster n1=http://A:2380,n2=http://B:2380,n3=http://C:2380";
const WHY_SKIP = "The new cluster continues at a revision that was never used, so watchers miss no changes and fencing tokens keep rising. Writes since the backup are lost. The history in the backup is kept.";
const WITH_TLS = "If the cluster uses TLS, add its TLS flags and use https:// URLs. Otherwise the ports are unprotected, and users cannot log in with certificates.";
const OTHER_SETTINGS = "A backup contains no settings. Add those of the old nodes, such as --archive and --backup-dir, but not --join.";

export function open(root, app) {
  const state = h("p", { role: "status" });
  const size = h("span", {});
  const button = h("button", { type: "button", onclick: () => save({ allowStale: false }) }, "Save a backup");
  const staleButton = h("button", { type: "button", hidden: true, onclick: () => save({ allowStale: true }) }, "Save what this node has");
  const schedule = scheduleCard();
  const archive = archiveCard();
  const standby = standbyCard();
  const restoreCommand = command("");
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Backups"), h("p", { class: "soft" }, "A backup contains all keys, leases and users at one revision. Nodes keep serving while it is taken.")),
    schedule.element,
    archive.element,
    standby.element,
    h("section", { class: "card spaced" }, h("h2", {}, "Take a backup now"), h("p", {}, "The file is saved on this computer. ", size), h("div", { class: "action" }, button, staleButton, command("quorate snapshot save backup.db")), state),
    h("section", { class: "card spaced" }, h("h2", {}, "Restore a backup"), h("p", {}, "Restoring creates a new cluster and does not change the old one. Copy the same file to each machine of the new cluster, and run there:"), restoreCommand, h("p", {}, WHY_SKIP), h("p", {}, "Then start a node on each of them. For three machines with the addresses A, B and C, this is the command on A:"), command(START), h("p", {}, WITH_TLS), h("p", {}, OTHER_SETTINGS)),
  );

  /** The cluster's revision, from a linearizable read: a node sends its backup without asking the others. */
  async function currentRevision() {
    try {
      const { header } = await etcd("kv/range", { key: btoa("\0"), count_only: true });
      return BigInt(header.revision);
    } catch (error) {
      if (!(error instanceof Refused) || isDenied(error) || isAboutLogin(error)) throw error;
      staleButton.hidden = false;
      throw new Refused(0, { message: `Nothing was saved, because this node may lack the latest writes. ${reason(error)}` });
    }
  }

  async function save({ allowStale }) {
    setBusy(button, true);
    if (allowStale) button.focus();
    staleButton.hidden = true;
    const parts = [];
    let length = 0;
    let missing = 1;
    let source = null;
    put(state, "class", null);
    put(state, "aria-busy", "true");
    try {
      const revisionMin = allowStale ? 0n : await currentRevision();
      for await (const { header, blob, remaining_bytes = 0 } of stream("maintenance/snapshot", {})) {
        // A balancer can pass the read and the download to different nodes.
        if (BigInt(header.revision) < revisionMin) throw new Refused(0, { message: "Nothing was saved, because the backup came from a node that is behind. Please try again." });
        source ??= origin(app.report, header, allowStale);
        parts.push(decodeBytes(blob));
        length += parts.at(-1).length;
        missing = Number(remaining_bytes);
        if (length + missing > BYTES_MAX) throw new Refused(0, { message: "This backup is too large for a browser. Use the command beside the button." });
        say(state, `${bytes(length)} downloaded, ${bytes(missing)} remaining`);
      }
      if (missing) throw new Refused(0, { message: "The download was interrupted. Nothing was saved; please try again." });
      saveFile(`quorate-${new Date(clusterTime()).toISOString().slice(0, 19).replaceAll(":", "")}.db`, parts);
      put(state, "class", source.doubt ? "warn" : null);
      say(state, `Saved: ${bytes(length)} with ${source.text}. ${source.doubt}Check the file with: quorate snapshot status FILE`);
    } catch (error) {
      say(state, reason(error));
    } finally {
      put(state, "aria-busy", null);
      setBusy(button, false);
    }
  }

  return {
    update({ report }) {
      schedule.update(report, clusterTime());
      archive.update(report, clusterTime());
      setCommand(restoreCommand, `quorate snapshot restore backup.db ${RESTORE_FLAGS}`);
      standby.update(report.standby);
      // Only a leader knows whether there are any.
      schedule.element.hidden = archive.element.hidden = standby.element.hidden = report.leader === null;
      const node = report.members.find((member) => member.id === report.leader)?.node;
      say(size, node ? `The store uses ${bytes(node.db_used_bytes)}, and the file can be larger.` : "");
    },
  };
}

/** Where a backup comes from, and a warning if it may be old. */
function origin(report, { member_id, revision }, mayBeStale) {
  const id = BigInt(member_id).toString(16);
  const member = report?.members.find((member) => member.id === id);
  const name = member?.name ?? id;
  const doubt = mayBeStale ? `${name} is not known to be up to date, so the latest writes may be missing. ` : "";
  return { text: `revision ${number(Number(revision))} from ${name}`, doubt };
}
