//! Transient background faults, which occur whatever the operator is doing.

use std::time::Duration;

use kv_node::{Change, Node};
use tokio::time::Instant;

use super::{SITES, World, objects::Condition, site::Site};
use crate::{
    host::Ending,
    net::{Host, Net, Weather},
};

const HOUR_MS: i64 = 3_600_000;
/// For a handover, or a change of the membership.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The ID of the member on a host, as far as a node knows.
fn id_of(node: &Node, host: Host) -> Option<u64> {
    let mut members = node.members().into_iter();
    let member = members.find(|member| member.peer_urls.contains(&Net::peer_url(host)));
    member.map(|member| member.id)
}

impl World {
    /// Injects one fault after another, forever.
    pub(super) async fn strike(&self) {
        loop {
            self.pause(2_000..25_000).await;
            let _fault_running = self.fault_lock.read().await;
            self.faults.set(self.faults.get() + 1);
            let site = &self.sites[self.among(0..5) as usize % SITES];
            let at = self.among(0..site.founders() as u64) as usize;
            match self.among(0..20) {
                0 => self.end_process(site, at, Ending::Process).await,
                1 => {
                    site.power_cuts.set(site.power_cuts.get() + 1);
                    self.end_process(site, at, Ending::Power(self.among(0..u64::MAX)))
                        .await;
                }
                2 => {
                    self.cut(
                        &[site.hosts()[at]],
                        &self.sites.iter().flat_map(Site::hosts).collect::<Vec<_>>(),
                    )
                    .await
                }
                3 => {
                    self.cut(&self.sites[0].hosts(), &self.sites[1].hosts())
                        .await
                }
                4 => self.storm().await,
                5 => self.slow_disk(site, at).await,
                6 => self.wrong_clock(site, at).await,
                7 => self.lose_object().await,
                8 => self.freeze(site, at).await,
                9 => self.restart_node(site, at).await,
                10 => self.net.reset(site.hosts()[at]),
                11 => self.cut_one_way(site.hosts()[at]).await,
                12 => self.hand_over(site).await,
                13..=15 => self.change_members(site).await,
                _ => self.impair_store(site).await,
            }
        }
    }

    async fn last(&self) {
        self.pause(500..10_000).await;
    }

    async fn end_process(&self, site: &Site, at: usize, ending: Ending) {
        site.machines.borrow_mut()[at].crash(ending);
        self.last().await;
        if site.is_on.get() {
            site.machines.borrow_mut()[at].start();
        }
    }

    async fn cut(&self, one: &[Host], other: &[Host]) {
        let pairs = one
            .iter()
            .flat_map(|from| other.iter().map(|to| (*from, *to)))
            .filter(|(from, to)| from != to);
        let links: Vec<_> = pairs
            .flat_map(|(from, to)| [(from, to), (to, from)])
            .collect();
        self.trace
            .say(format_args!("{one:?} is cut off from {other:?}"));
        self.cut_links(&links).await;
    }

    async fn cut_one_way(&self, host: Host) {
        let is_deaf = self.percent(50);
        let others = self
            .sites
            .iter()
            .flat_map(Site::hosts)
            .filter(|other| *other != host);
        let link = |other| {
            if is_deaf {
                (other, host)
            } else {
                (host, other)
            }
        };
        let links: Vec<_> = others.map(link).collect();
        self.trace
            .say(format_args!("these links are cut: {links:?}"));
        self.cut_links(&links).await;
    }

    async fn cut_links(&self, links: &[(Host, Host)]) {
        self.net.cut(links);
        self.last().await;
        self.net.heal(links);
    }

    async fn freeze(&self, site: &Site, at: usize) {
        let host = site.hosts()[at];
        self.trace.say(format_args!("node {host} is frozen"));
        self.net.freeze(host);
        site.machines.borrow()[at].freeze_disk();
        self.last().await;
        site.machines.borrow()[at].thaw_disk();
        self.net.thaw(host);
    }

    async fn restart_node(&self, site: &Site, at: usize) {
        let stopping = site.machines.borrow_mut()[at].stop();
        let Some(stopping) = stopping else { return };
        // A panic in the task is detected elsewhere.
        let _ = stopping.await;
        self.last().await;
        if site.is_on.get() {
            site.machines.borrow_mut()[at].start();
        }
    }

    async fn hand_over(&self, site: &Site) {
        let Some(leader) = site.leader() else { return };
        let to = self.random.borrow_mut().pick(&leader.members()).id;
        if to != leader.identity().member_id {
            self.trace
                .say(format_args!("{to:x} is to lead site {}", site.number));
            leader
                .transfer_leader(to, Instant::now() + CHANGE_TIMEOUT)
                .await;
        }
    }

    /// A node joins, becomes a voter and gets the leadership, or the one that did so is removed.
    async fn change_members(&self, site: &Site) {
        let Some(leader) = site.current().await else {
            return;
        };
        let Some(&host) = site.hosts().get(site.founders()) else {
            if site.is_on.get() {
                site.add_node();
                self.last().await;
            }
            return self.promote_added_node(site).await;
        };
        if let Some(id) = id_of(&leader, host) {
            self.verdict.may_be_removed(host);
            let changed = leader
                .change_members(Change::Remove { id }, Instant::now() + CHANGE_TIMEOUT)
                .await;
            self.trace.say(format_args!(
                "removal of node {host}: {:?}",
                changed.as_ref().err()
            ));
            if changed.is_ok() && site.hosts().contains(&host) {
                site.drop_added_node();
            }
        }
    }

    async fn promote_added_node(&self, site: &Site) {
        let host = site.hosts().get(site.founders()).copied();
        let Some((leader, host)) = site.leader().zip(host) else {
            return;
        };
        let Some(id) = id_of(&leader, host) else {
            return;
        };
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let changed = leader
            .change_members(Change::Promote { id }, deadline)
            .await;
        self.trace.say(format_args!(
            "promotion of node {host}: {:?}",
            changed.as_ref().err()
        ));
        if changed.is_ok() && self.percent(70) {
            leader.transfer_leader(id, deadline).await;
        }
    }

    async fn storm(&self) {
        self.trace.say(format_args!("a storm"));
        let storm = self.net.storm(Weather {
            delay_ms_min: 10,
            delay_ms_max: 200,
            lost_percent: 10,
        });
        self.last().await;
        self.net.calm(storm);
    }

    async fn slow_disk(&self, site: &Site, at: usize) {
        self.trace
            .say(format_args!("a disk of site {} is slow", site.number));
        site.machines.borrow()[at].slow_disk(300);
        self.last().await;
        site.machines.borrow()[at].slow_disk(0);
    }

    async fn wrong_clock(&self, site: &Site, at: usize) {
        let error_ms = self.clock_error_ms();
        self.trace.say(format_args!(
            "a clock of site {} is off by {error_ms} ms",
            site.number
        ));
        site.machines.borrow()[at].set_clock_error(error_ms);
        self.last().await;
        site.machines.borrow()[at].set_clock_error(0);
    }

    pub(super) fn clock_error_ms(&self) -> i64 {
        *self
            .random
            .borrow_mut()
            .pick(&[-HOUR_MS, HOUR_MS, -9000 * HOUR_MS, 9000 * HOUR_MS])
    }

    /// Removes a segment or a backup, or the description of one.
    pub(super) async fn lose_object(&self) {
        let folder = if self.percent(50) {
            "/log/"
        } else {
            "/backup/"
        };
        let paths = self.objects.find(folder).await;
        if self.may_lose_objects.get() && !paths.is_empty() {
            // The newest ones matter most.
            let path = &paths[paths.len() - 1 - self.among(0..paths.len().min(6) as u64) as usize];
            self.trace.say(format_args!("{path} vanishes"));
            self.objects.remove(path).await;
        }
    }

    async fn impair_store(&self, site: &Site) {
        let healthy = Condition::default();
        let condition = *self.random.borrow_mut().pick(&[
            Condition {
                failing_percent: 100,
                ..healthy
            },
            Condition {
                failing_percent: 15,
                ..healthy
            },
            Condition {
                failing_percent: 30,
                ..healthy
            },
            Condition {
                hanging_percent: 10,
                ..healthy
            },
            Condition {
                latency_ms: 800,
                bytes_per_s: 50_000,
                ..healthy
            },
        ]);
        self.trace.say(format_args!(
            "site {} finds the object store {condition:?}",
            site.number
        ));
        self.objects.conditions.lock()[site.number] = condition;
        self.last().await;
        self.objects.conditions.lock()[site.number] = healthy;
    }
}
