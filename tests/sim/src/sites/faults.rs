//! Transient background faults, which occur whatever the operator is doing.
//!
//! A site is the set of machines of one simulated cluster.

use std::time::Duration;

use kv_node::{Change, Node};
use tokio::time::Instant;

use super::{SITE_COUNT, World, objects::Condition, site::Site};
use crate::{
    host::CrashKind,
    net::{Host, Net, Weather},
};

const HOUR_MS: i64 = 3_600_000;
/// The timeout for a transfer of the leadership, or a change of the membership.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How much longer each sync of a slow disk takes.
const SLOW_SYNC_DELAY_MS: u64 = 300;

/// The ID of the member on a host, as far as a node knows.
fn find_member_id(node: &Node, host: Host) -> Option<u64> {
    let mut members = node.members().into_iter();
    let member = members.find(|member| member.peer_urls.contains(&Net::peer_url(host)));
    member.map(|member| member.id)
}

impl World {
    /// Injects one fault after another, forever.
    pub(super) async fn inject_faults(&self) {
        loop {
            self.sleep_random_ms(2_000..25_000).await;
            // A drill pauses the faults by taking this lock for writing.
            let _fault_running = self.fault_lock.read().await;
            self.fault_count.set(self.fault_count.get() + 1);

            // The primary and the standby are each chosen twice as often as the spare site.
            let site = &self.sites[self.random_in(0..5) as usize % SITE_COUNT];
            let node_index = self.random_in(0..site.initial_member_count() as u64) as usize;
            match self.random_in(0..20) {
                0 => {
                    self.crash_and_restart(site, node_index, CrashKind::Process)
                        .await
                }
                1 => {
                    site.power_cuts.set(site.power_cuts.get() + 1);
                    let torn_writes_seed = self.random_in(0..u64::MAX);
                    self.crash_and_restart(site, node_index, CrashKind::Power(torn_writes_seed))
                        .await;
                }
                2 => {
                    let all_hosts: Vec<_> = self.sites.iter().flat_map(Site::hosts).collect();
                    self.partition(&[site.hosts()[node_index]], &all_hosts)
                        .await
                }
                3 => {
                    // Separate the primary from the standby.
                    self.partition(&self.sites[0].hosts(), &self.sites[1].hosts())
                        .await
                }
                4 => self.degrade_network().await,
                5 => self.slow_down_disk(site, node_index).await,
                6 => self.skew_clock(site, node_index).await,
                7 => self.lose_object().await,
                8 => self.freeze_node(site, node_index).await,
                9 => self.restart_node(site, node_index).await,
                10 => self.net.reset_connections(site.hosts()[node_index]),
                11 => self.cut_one_way(site.hosts()[node_index]).await,
                12 => self.transfer_leader(site).await,
                13..=15 => self.change_members(site).await,
                _ => self.impair_object_store(site).await,
            }
        }
    }

    async fn wait_for_fault_duration(&self) {
        self.sleep_random_ms(500..10_000).await;
    }

    async fn crash_and_restart(&self, site: &Site, node_index: usize, kind: CrashKind) {
        site.machines.borrow_mut()[node_index].crash(kind);
        self.wait_for_fault_duration().await;
        if site.should_be_running.get() {
            site.machines.borrow_mut()[node_index].start();
        }
    }

    async fn partition(&self, left: &[Host], right: &[Host]) {
        let pairs = left
            .iter()
            .flat_map(|from| right.iter().map(|to| (*from, *to)))
            .filter(|(from, to)| from != to);
        let links: Vec<_> = pairs
            .flat_map(|(from, to)| [(from, to), (to, from)])
            .collect();

        self.trace
            .log(format_args!("{left:?} is cut off from {right:?}"));
        self.cut_links(&links).await;
    }

    async fn cut_one_way(&self, host: Host) {
        let is_inbound = self.chance_percent(50);
        let others = self
            .sites
            .iter()
            .flat_map(Site::hosts)
            .filter(|other| *other != host);
        let links: Vec<_> = others
            .map(|other| {
                if is_inbound {
                    (other, host)
                } else {
                    (host, other)
                }
            })
            .collect();

        self.trace
            .log(format_args!("these links are cut: {links:?}"));
        self.cut_links(&links).await;
    }

    async fn cut_links(&self, links: &[(Host, Host)]) {
        self.net.cut(links);
        self.wait_for_fault_duration().await;
        self.net.heal(links);
    }

    async fn freeze_node(&self, site: &Site, node_index: usize) {
        let host = site.hosts()[node_index];
        self.trace.log(format_args!("node {host} is frozen"));
        self.net.freeze(host);
        site.machines.borrow()[node_index].freeze_disk();
        self.wait_for_fault_duration().await;
        site.machines.borrow()[node_index].thaw_disk();
        self.net.thaw(host);
    }

    async fn restart_node(&self, site: &Site, node_index: usize) {
        let stopping = site.machines.borrow_mut()[node_index].stop();
        let Some(stopping) = stopping else { return };
        // A panic in the task is detected elsewhere.
        let _ = stopping.await;

        self.wait_for_fault_duration().await;
        if site.should_be_running.get() {
            site.machines.borrow_mut()[node_index].start();
        }
    }

    async fn transfer_leader(&self, site: &Site) {
        let Some(leader) = site.leader() else { return };
        let to = self.random.borrow_mut().pick(&leader.members()).id;
        if to != leader.identity().member_id {
            self.trace
                .log(format_args!("{to:x} is to lead site {}", site.number));
            leader
                .transfer_leader(to, Instant::now() + CHANGE_TIMEOUT)
                .await;
        }
    }

    /// Removes the node that an earlier fault has added to the site. If there is none, adds a node
    /// and promotes it to a voter.
    async fn change_members(&self, site: &Site) {
        let Some(leader) = site.up_to_date_leader().await else {
            return;
        };
        // The host after those of the initial members is that of the added node, if there is one.
        let Some(&host) = site.hosts().get(site.initial_member_count()) else {
            if site.should_be_running.get() {
                site.add_node();
                self.wait_for_fault_duration().await;
            }
            return self.promote_added_node(site).await;
        };

        if let Some(id) = find_member_id(&leader, host) {
            // The node will exit after its removal, which must not count as a violation.
            self.verdict.allow_removal(host);
            let changed = leader
                .change_members(Change::Remove { id }, Instant::now() + CHANGE_TIMEOUT)
                .await;
            self.trace.log(format_args!(
                "removal of node {host}: {:?}",
                changed.as_ref().err()
            ));
            // The operator may have wiped the site meanwhile, which drops the added node.
            if changed.is_ok() && site.hosts().contains(&host) {
                site.drop_added_node();
            }
        }
    }

    /// Promotes the added node to a voter, and usually transfers the leadership to it.
    async fn promote_added_node(&self, site: &Site) {
        let host = site.hosts().get(site.initial_member_count()).copied();
        let Some((leader, host)) = site.leader().zip(host) else {
            return;
        };
        let Some(id) = find_member_id(&leader, host) else {
            return;
        };

        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let changed = leader
            .change_members(Change::Promote { id }, deadline)
            .await;
        self.trace.log(format_args!(
            "promotion of node {host}: {:?}",
            changed.as_ref().err()
        ));

        if changed.is_ok() && self.chance_percent(70) {
            leader.transfer_leader(id, deadline).await;
        }
    }

    async fn degrade_network(&self) {
        self.trace.log(format_args!("a storm"));
        let override_id = self.net.override_weather(Weather {
            delay_ms_min: 10,
            delay_ms_max: 200,
            lost_percent: 10,
        });
        self.wait_for_fault_duration().await;
        self.net.end_weather_override(override_id);
    }

    async fn slow_down_disk(&self, site: &Site, node_index: usize) {
        self.trace
            .log(format_args!("a disk of site {} is slow", site.number));
        site.machines.borrow()[node_index].set_extra_sync_delay(SLOW_SYNC_DELAY_MS);
        self.wait_for_fault_duration().await;
        site.machines.borrow()[node_index].set_extra_sync_delay(0);
    }

    async fn skew_clock(&self, site: &Site, node_index: usize) {
        let error_ms = self.draw_clock_error_ms();
        self.trace.log(format_args!(
            "a clock of site {} is off by {error_ms} ms",
            site.number
        ));
        site.machines.borrow()[node_index].set_clock_error(error_ms);
        self.wait_for_fault_duration().await;
        site.machines.borrow()[node_index].set_clock_error(0);
    }

    /// An error of an hour or of about a year, in either direction.
    pub(super) fn draw_clock_error_ms(&self) -> i64 {
        *self
            .random
            .borrow_mut()
            .pick(&[-HOUR_MS, HOUR_MS, -9000 * HOUR_MS, 9000 * HOUR_MS])
    }

    /// Removes a segment of archived changes, a full backup, or the `.info` object of a backup.
    pub(super) async fn lose_object(&self) {
        let dir = if self.chance_percent(50) {
            "/log/"
        } else {
            "/backup/"
        };
        let paths = self.object_store.find_paths(dir).await;

        if self.may_lose_objects.get() && !paths.is_empty() {
            // Choose among the last six, because the newest objects matter most.
            let offset_from_end = self.random_in(0..paths.len().min(6) as u64) as usize;
            let path = &paths[paths.len() - 1 - offset_from_end];
            self.trace.log(format_args!("{path} vanishes"));
            self.object_store.remove(path).await;
        }
    }

    async fn impair_object_store(&self, site: &Site) {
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

        self.trace.log(format_args!(
            "site {} finds the object store {condition:?}",
            site.number
        ));
        self.object_store.condition_by_site.lock()[site.number] = condition;
        self.wait_for_fault_duration().await;
        self.object_store.condition_by_site.lock()[site.number] = healthy;
    }
}
