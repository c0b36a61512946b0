//! Rolling deploys of real servers and of the two balancers in front of them lose no request.
//!
//! `deployed.py` has the services, and `mixed_load.py` their clients. A new instance gets the port
//! of the last one that has stopped, which belonged to another service.

use std::collections::VecDeque;

use kv_process::child::Signal;
use quorate_harness::{
    BalancerPorts, Browser, DEADLINE, Process, eventually, reserve_ports, start_balancer,
};
use serde_json::{Value, json};

use super::fixture::{AnnounceFixture, url};

/// The name of each service, and the other arguments of its `quorate announce`.
const SERVICES: [(&str, &str); 3] = [
    (
        "site",
        "--path /site -- gunicorn --bind 127.0.0.1:$port deployed:site",
    ),
    (
        "chat",
        "--path /chat -- uvicorn --port $port --lifespan off --no-access-log deployed:chat",
    ),
    (
        "rpc",
        "--path /test.Rpc --protocol grpc -- python -m deployed $port",
    ),
];

struct Deployment {
    fixture: AnnounceFixture,
    /// The process and port of each instance, oldest first, with its index in [`SERVICES`].
    instances: VecDeque<(usize, Process, u16)>,
    /// Each balancer, with the first of its three ports.
    balancers: Vec<(Process, u16)>,
    free_port: u16,
}

impl Deployment {
    async fn start() -> Option<Deployment> {
        let mut deployment = Deployment {
            fixture: AnnounceFixture::start(1).await?,
            instances: VecDeque::new(),
            balancers: Vec::new(),
            free_port: reserve_ports(1),
        };

        for first_port in [reserve_ports(3), reserve_ports(3)] {
            let balancer = deployment.start_balancer(first_port, &[]);
            deployment.balancers.push((balancer, first_port));
        }
        for service in 0..SERVICES.len() {
            deployment.start_instance(service, reserve_ports(1));
        }
        deployment.wait_until_all_are_up().await;
        Some(deployment)
    }

    fn start_balancer(&self, first_port: u16, more_flags: &[&str]) -> Process {
        let seed = format!("--seed={}", self.fixture.cluster.addresses());
        // It must not give up on a server because the machine is busy.
        let flags = [
            &seed,
            "--web-routes",
            "--check-timeout=60s",
            "--connect-timeout=60s",
        ];
        start_balancer(
            &format!("balancer-{:x}", rand::random::<u32>()),
            self.fixture.dir(),
            BalancerPorts::starting_at(first_port),
            flags.iter().chain(more_flags).copied(),
        )
    }

    fn start_instance(&mut self, service: usize, port: u16) {
        let (name, args) = SERVICES[service];
        let args = format!("--drain-timeout 60s {args}");
        let process = self.fixture.announce_at(name, port, &args);
        self.instances.push_back((service, process, port));
    }

    async fn wait_until_all_are_up(&self) {
        for (_, first_port) in &self.balancers {
            let stats = Browser::new(url(BalancerPorts::starting_at(*first_port).stats));
            eventually("healthy instances", || async {
                let (_, metrics) = stats.page("/metrics").await?;
                let is_up = |port| {
                    let mut lines = metrics.lines().filter(|line| line.contains("backend_up{"));
                    lines.any(|line| line.contains(&format!(":{port}\"")) && line.ends_with(" 1"))
                };
                let are_all_up = self.instances.iter().all(|(_, _, port)| is_up(port));
                if are_all_up { Ok(()) } else { Err(metrics) }
            })
            .await;
        }
    }

    /// Replaces the only instance of each service.
    async fn deploy_services(&mut self) {
        for _ in SERVICES {
            let (service, mut old, old_port) = self.instances.pop_front().unwrap();
            self.start_instance(service, self.free_port);
            self.wait_until_all_are_up().await;

            old.terminate(DEADLINE * 2).await;
            self.free_port = old_port;
        }
    }

    /// Lets a new process take over the ports of each balancer.
    async fn take_over_balancers(&mut self) {
        for index in 0..self.balancers.len() {
            let new = self.start_balancer(self.balancers[index].1, &["--take-over"]);
            let mut old = std::mem::replace(&mut self.balancers[index].0, new);
            assert!(old.wait_for_exit(DEADLINE * 2).await.success());
        }
    }

    /// Stops and starts each balancer, so that its clients move to the other one.
    async fn restart_balancers(&mut self) {
        for index in 0..self.balancers.len() {
            let (balancer, _) = &mut self.balancers[index];
            assert!(balancer.terminate(DEADLINE).await.success());
            balancer.start_or_restart();
            self.wait_until_all_are_up().await;
            self.wait_until_grpc_client_uses(index).await;
        }
    }

    /// A gRPC client waits a second or more after a refused connection. If the other balancer
    /// stopped meanwhile, the client would fail its calls without trying this one.
    async fn wait_until_grpc_client_uses(&self, balancer: usize) {
        let ports = BalancerPorts::starting_at(self.balancers[balancer].1);
        let stats = Browser::new(url(ports.stats));
        eventually("a call of the gRPC client", || async {
            let (_, metrics) = stats.page("/metrics").await?;
            let has_calls = metrics.lines().any(|line| {
                line.starts_with("quorate_lb_backend_requests_total{")
                    && line.contains(r#"service="rpc""#)
                    && !line.ends_with(" 0")
            });
            if has_calls { Ok(()) } else { Err(metrics) }
        })
        .await;
    }

    async fn start_load(&self) -> Process {
        let ports = self.balancers.iter().map(|(_, first_port)| {
            let ports = BalancerPorts::starting_at(*first_port);
            ports.http.unwrap().to_string()
        });
        let ports = ports.collect::<Vec<_>>().join(" ");

        let load = self
            .fixture
            .spawn_script("load", &format!("exec python -m mixed_load {ports}"));
        load.wait_until_logged("running").await;
        load
    }
}

async fn assert_no_request_was_harmed(mut load: Process) {
    load.signal(Signal::USR1);
    assert!(load.wait_for_exit(DEADLINE * 2).await.success());

    // The gRPC library may log other lines.
    let log = load.log();
    let report = log.lines().rfind(|line| line.starts_with('{')).unwrap();
    let report: Value = serde_json::from_str(report).unwrap();
    println!("{report}");

    assert_eq!(
        report["faults"],
        json!({"lost": [], "repeated": [], "misrouted": []})
    );
    let mut counts = report["sent"].as_object().unwrap().values();
    assert!(counts.all(|count| count.as_u64() > Some(1)), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deploy_of_both_tiers_loses_no_request() {
    let Some(mut deployment) = Deployment::start().await else {
        return;
    };
    let load = deployment.start_load().await;

    deployment.deploy_services().await;
    deployment.take_over_balancers().await;

    assert_no_request_was_harmed(load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_deploys_and_restarts_lose_no_request() {
    let Some(mut deployment) = Deployment::start().await else {
        return;
    };
    let load = deployment.start_load().await;

    for _ in 0..5 {
        deployment.deploy_services().await;
        deployment.take_over_balancers().await;
        deployment.restart_balancers().await;
    }

    assert_no_request_was_harmed(load).await;
}
