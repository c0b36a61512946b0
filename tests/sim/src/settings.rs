//! The settings of a simulated node. They are parsed from flags, like those of a real node, so a
//! simulated run can use any flag.

use std::{path::PathBuf, sync::Arc};

use anyhow::ensure;
use clap::Parser;
use kv_archive::Archive;
use kv_node::{Settings, Upstream};
use object_store::{ObjectStore, memory::InMemory};

use crate::{
    bridge,
    net::{Host, Net, Process},
    plan::{ClusterSettings, JOINERS_MAX},
};

/// The value of `--quota-backend-bytes`.
const QUOTA_BYTES: u64 = 1 << 30;

#[derive(Parser)]
#[command(no_binary_name = true, args_override_self = true)]
struct CommandLine {
    #[command(flatten)]
    args: kv_node::cli::Args,
}

/// The object store as a host sees it.
pub(crate) type ObjectStoreFactory = Arc<dyn Fn(Host) -> Arc<dyn ObjectStore> + Send + Sync>;

/// What the nodes of a run store outside their logs and stores.
#[derive(Clone)]
pub(crate) struct ExternalStorage {
    /// Replaces the object store of every archive, whatever its URL.
    object_store_factory: ObjectStoreFactory,
    /// Real files, which no fault affects: the times of auto-compaction, and downloaded backups.
    root_dir: PathBuf,
}

impl ExternalStorage {
    pub(crate) fn new(root_dir: PathBuf) -> ExternalStorage {
        let store = Arc::new(InMemory::new());
        ExternalStorage::with_store(root_dir, Arc::new(move |_| store.clone()))
    }

    pub(crate) fn with_store(
        root_dir: PathBuf,
        object_store_factory: ObjectStoreFactory,
    ) -> ExternalStorage {
        ExternalStorage {
            object_store_factory,
            root_dir,
        }
    }

    /// Removes the real files of a host.
    pub(crate) fn wipe(&self, host: Host) -> std::io::Result<()> {
        std::fs::remove_dir_all(self.data_dir(host)?)
    }

    /// The real data directory of a host.
    pub(crate) fn data_dir(&self, host: Host) -> std::io::Result<PathBuf> {
        let dir = self.root_dir.join(host.to_string());
        std::fs::create_dir_all(&dir).map(|()| dir)
    }

    fn attach_object_store(&self, archive: &mut Archive, host: Host) {
        archive.replace_store((self.object_store_factory)(host));
    }
}

/// The settings of a process, with the simulated object store and network in place of the real
/// ones.
pub(crate) fn node_settings(
    process: Process,
    cluster: &ClusterSettings,
    storage: &ExternalStorage,
    net: &Arc<Net>,
) -> anyhow::Result<Settings> {
    let mut args =
        CommandLine::try_parse_from(node_flags(process.host, cluster).split_whitespace())?.args;
    ensure!(args.data_dir.is_none(), "each node gets its own --data-dir");
    args.data_dir = Some(storage.data_dir(process.host)?);

    let mut settings = args.into_settings()?;
    // `--compatible-with` stands in for the earlier release itself: the node keeps that release's
    // formats, but no longer tells its leader that it can read newer entries.
    settings.compatible_with = None;
    settings.log_bytes_max = 256 << 20;
    // The entries that a standby writes must fit into a record of the log, like clients' requests.
    settings.archive_and_standby.entry_bytes_max = cluster.record_bytes_max() / 2;
    settings.name_resolver = net.resolver();
    // The memory, CPU time and inodes of the real machine must not influence a run.
    settings.sample_resources = Default::default;
    settings.free_inodes = |_| None;
    // Whether the node probes its links and logs the problems that it finds.
    settings.runs_diagnostics = cluster.diagnoses;
    settings.keyless_leases_max = cluster.keyless_leases_max;

    if let Some(archive) = &mut settings.archive_and_standby.archive {
        storage.attach_object_store(archive, process.host);
    }
    // A standby replicates its upstream, which is either an archive or another cluster.
    match &mut settings.archive_and_standby.upstream {
        Some(Upstream::Archive(archive)) => storage.attach_object_store(archive, process.host),
        Some(Upstream::Cluster(client, _)) => {
            // Send the client's requests through the simulated network.
            bridge::attach(client, net.clone(), process)
        }
        None => {}
    }
    Ok(settings)
}

fn node_flags(host: Host, cluster: &ClusterSettings) -> String {
    let initial_hosts = cluster.first_host..cluster.first_host + cluster.nodes;
    let (member_hosts, state, extra_flags) = match &cluster.standby_flags {
        // The standby is a cluster with a single member.
        Some(flags) if host == cluster.standby_host() => (host..host + 1, "new", flags),
        _ if initial_hosts.contains(&host) => (initial_hosts, "new", &cluster.flags),
        // A node that joins later is given all possible members, because the initial members may
        // have been removed by then.
        _ => (
            initial_hosts.start..initial_hosts.end + JOINERS_MAX,
            "existing",
            &cluster.flags,
        ),
    };

    let members: Vec<_> = member_hosts
        .map(|member| format!("n{member}={}", cluster.peer_url(member)))
        .collect();
    // The default list of members is left out if the extra flags say how to find the cluster.
    let cluster_flags =
        if extra_flags.contains("--join") || extra_flags.contains("--initial-cluster=") {
            String::new()
        } else {
            format!(
                "--initial-cluster {} --initial-cluster-state {state}",
                members.join(",")
            )
        };

    format!(
        "--name n{host} --initial-advertise-peer-urls {} --advertise-client-urls {} \
         {cluster_flags} --initial-cluster-token simulation --max-learners 2 --quota-backend-bytes {} \
         --heartbeat-interval {} --election-timeout {} --snapshot-count {} --max-request-bytes {} --max-txn-ops 16 \
         --corrupt-check-time 60s --watch-progress-notify-interval 60s {extra_flags}",
        cluster.peer_url(host),
        Net::client_url(host),
        QUOTA_BYTES,
        cluster.heartbeat_ms,
        cluster.election_ms,
        cluster.snapshot_count,
        cluster.record_bytes_max() / 2,
    )
}
