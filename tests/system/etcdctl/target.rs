//! Starts the cluster that etcdctl talks to: etcd, Quorate, or Quorate behind a balancer.
//!
//! `oracle::dir` is the directory with the real etcd programs.

use std::path::Path;
use std::process::Command;

use quorate_harness::{
    BalancerPorts, Cluster, DEADLINE, Execute, Launcher, Process, quorate, reserve_ports,
    start_balancer,
};
use quorate_oracle as oracle;

/// The cost is low because etcdctl logs in for every command, and gives up after two seconds. Both
/// etcd and the nodes need the flag, because backups carry password hashes from one to the other.
const BCRYPT_COST_FLAG: &str = "--bcrypt-cost=4";

/// A running system. Dropping it ends its processes.
pub(crate) struct Target {
    endpoint: String,
    _balancer: Option<Process>,
    // Declared last so that it is dropped last, because its directory holds the balancer's log.
    _cluster: Cluster,
}

fn launcher(member_count: usize) -> Launcher {
    Launcher::new(member_count)
        .named("m")
        .flags([BCRYPT_COST_FLAG])
}

impl Target {
    /// Starts an etcd cluster.
    pub(crate) async fn start_etcd(member_count: usize) -> Target {
        Target::start(launcher(member_count).etcd().prepare()).await
    }

    /// Starts an etcd and writes a key. Then stops it cleanly, or kills it before it has committed
    /// the key to its database.
    pub(crate) async fn stopped_etcd(is_killed: bool) -> Cluster {
        let mut etcd = launcher(1)
            .etcd()
            .flags(["--backend-batch-interval=1h"])
            .start()
            .await;

        let put = ["put", "a", "1", "--endpoints", &etcd.endpoints()];
        Command::new(oracle::dir().join("etcdctl"))
            .args(put)
            .run()
            .assert_success();

        if is_killed {
            etcd.nodes[0].kill();
        } else {
            etcd.nodes[0].terminate(DEADLINE).await;
        }
        etcd
    }

    /// Starts an etcd with the data of a backup.
    pub(crate) async fn restore_etcd(backup: &Path) -> Target {
        let cluster = launcher(1).etcd().prepare();
        let member = &cluster.members[0];
        Command::new(oracle::dir().join("etcdutl"))
            .args(["snapshot", "restore"])
            .arg(backup)
            .args(["--name", &member.name])
            .args(["--initial-advertise-peer-urls", &member.peer_url])
            .arg(format!(
                "--initial-cluster={}={}",
                member.name, member.peer_url
            ))
            .arg("--data-dir")
            .arg(&member.data_dir)
            .run()
            .assert_success();

        Target::start(cluster).await
    }

    /// Starts a node with the data and the revision of a backup.
    pub(crate) async fn restore_node(backup: &Path) -> Target {
        let cluster = launcher(1).prepare();
        quorate()
            .args(["snapshot", "restore", "--skip-revisions=false"])
            .arg(backup)
            .arg("--data-dir")
            .arg(&cluster.members[0].data_dir)
            .run()
            .assert_success();
        Target::start(cluster).await
    }

    /// Starts a cluster of Quorate.
    pub(crate) async fn start_nodes(member_count: usize) -> Target {
        Target::start(launcher(member_count).prepare()).await
    }

    /// Starts a cluster of Quorate behind a balancer.
    pub(crate) async fn start_with_balancer(member_count: usize) -> Target {
        let cluster = launcher(member_count).start().await;

        let port = reserve_ports(3);
        let flags = [
            // The nodes that the balancer contacts first.
            format!("--seed={}", cluster.addresses()),
            // Under the load of `etcdctl check`, a node that is not optimized can miss a health
            // check on a busy machine.
            "--check-timeout=60s".to_owned(),
        ];

        let ports = BalancerPorts::starting_at(port);
        let mut balancer = start_balancer("balancer", cluster.dir(), ports, flags);
        let endpoint = format!("http://127.0.0.1:{port}");
        balancer
            .wait_until_url_succeeds(&format!("{endpoint}/readyz"))
            .await;
        Target {
            endpoint,
            _balancer: Some(balancer),
            _cluster: cluster,
        }
    }

    async fn start(mut cluster: Cluster) -> Target {
        cluster.start_all();
        cluster.ready().await;
        Target {
            endpoint: cluster.members[0].client_url.clone(),
            _balancer: None,
            _cluster: cluster,
        }
    }

    /// The URL for clients.
    pub(crate) fn endpoint(&self) -> String {
        self.endpoint.clone()
    }
}
