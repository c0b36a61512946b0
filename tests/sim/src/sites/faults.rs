//! Faults that come and go by themselves, whatever the operator is doing.

use super::{SITES, World, objects::Condition, site::Site};
use crate::{
    host::Ending,
    net::{Host, Weather},
};

const HOUR_MS: i64 = 3_600_000;

impl World {
    /// One fault after the other.
    pub(super) async fn strike(&self) {
        loop {
            self.pause(2_000..25_000).await;
            let _no_peace = self.peace.read().await;
            self.faults.set(self.faults.get() + 1);
            let site = &self.sites[self.among(0..5) as usize % SITES];
            let at = self.among(0..site.hosts().len() as u64) as usize;
            match self.among(0..12) {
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
                3 => self.cut(&self.sites[0].hosts(), &self.sites[1].hosts()).await,
                4 => self.storm().await,
                5 => self.slow_disk(site, at).await,
                6 => self.wrong_clock(site, at).await,
                7 => self.lose_object().await,
                _ => self.trouble_store(site).await,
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
        let links: Vec<_> = pairs.flat_map(|(from, to)| [(from, to), (to, from)]).collect();
        self.trace.say(format_args!("{one:?} is cut off from {other:?}"));
        self.net.cut(&links);
        self.last().await;
        self.net.heal(&links);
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
        let folder = if self.percent(50) { "/log/" } else { "/backup/" };
        let paths = self.objects.find(folder).await;
        if self.may_lose_objects.get() && !paths.is_empty() {
            // The newest ones matter most.
            let path = &paths[paths.len() - 1 - self.among(0..paths.len().min(6) as u64) as usize];
            self.trace.say(format_args!("{path} vanishes"));
            self.objects.remove(path).await;
        }
    }

    async fn trouble_store(&self, site: &Site) {
        let sound = Condition::default();
        let condition = *self.random.borrow_mut().pick(&[
            Condition {
                failing_percent: 100,
                ..sound
            },
            Condition {
                failing_percent: 15,
                ..sound
            },
            Condition {
                failing_percent: 30,
                ..sound
            },
            Condition {
                hanging_percent: 10,
                ..sound
            },
            Condition {
                latency_ms: 800,
                bytes_per_s: 50_000,
                ..sound
            },
        ]);
        self.trace.say(format_args!(
            "site {} finds the object store {condition:?}",
            site.number
        ));
        self.objects.conditions.lock()[site.number] = condition;
        self.last().await;
        self.objects.conditions.lock()[site.number] = sound;
    }
}
