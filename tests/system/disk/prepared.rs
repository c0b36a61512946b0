//! The data directories from which cases start. They contain the ports of their rig, so each rig
//! makes its own.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use quorate_harness::put_request;
use regex::Regex;

use super::Verdict;
use super::image::Image;
use super::ledger::{Ledger, noise};
use super::rig::{Rig, text};

const FORMAT_3: &str = "--compatible-with=0.1.1";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Base {
    Empty,
    /// An earlier state, from which the next two bases are derived.
    Older,
    Stopped,
    /// The last writes are only in the log.
    Killed,
    Format3,
    /// The last member needs entries that the others have purged.
    Behind,
    /// There is a dictionary, which was learned from values that are deleted.
    Compressed,
    /// A few MiB short of what makes a node save its index of keys.
    Large,
}

pub(super) struct Prepared {
    pub(super) images: Vec<Image>,
    ledger: Ledger,
}

/// A rig, and what it has prepared so far.
pub(super) struct Bench {
    pub(super) rig: Rig,
    prepared: BTreeMap<Base, Rc<Prepared>>,
}

impl Bench {
    pub(super) fn new(size: usize) -> Bench {
        let empty = Prepared {
            images: (0..size).map(|_| Image::default()).collect(),
            ledger: Ledger::default(),
        };
        Bench {
            rig: Rig::new(size),
            prepared: [(Base::Empty, Rc::new(empty))].into(),
        }
    }

    /// Ends the nodes, and gives them these directories.
    pub(super) async fn reset(&mut self, base: Base) -> Verdict {
        let prepared = self.prepared(base).await?;
        let rig = &mut self.rig;
        rig.kill(&rig.all());
        for (at, image) in prepared.images.iter().enumerate() {
            rig.disks[at].clear_fault();
            image.restore(&rig.data_dir(at));
            std::fs::write(rig.data_dir(at).with_extension("log"), "").unwrap();
        }
        rig.ledger = prepared.ledger.clone();
        rig.compares_hashes = base != Base::Large;
        rig.set_flag("--initial-corrupt-check=false", base == Base::Large);
        rig.set_flag(FORMAT_3, false);
        Ok(())
    }

    pub(super) async fn prepared(&mut self, base: Base) -> Verdict<Rc<Prepared>> {
        if !self.prepared.contains_key(&base) {
            let past = if matches!(base, Base::Older | Base::Format3) {
                Base::Empty
            } else {
                Base::Older
            };
            Box::pin(self.reset(past)).await?;
            let rig = &mut self.rig;
            Box::pin(fill(rig, base))
                .await
                .map_err(|error| format!("cannot prepare {base:?}: {error}"))?;
            let images = rig
                .all()
                .into_iter()
                .map(|at| Image::of(&rig.data_dir(at)))
                .collect();
            self.prepared.insert(
                base,
                Rc::new(Prepared {
                    images,
                    ledger: rig.ledger.clone(),
                }),
            );
        }
        Ok(self.prepared[&base].clone())
    }
}

async fn fill(rig: &mut Rig, base: Base) -> Verdict {
    rig.set_flag(FORMAT_3, base == Base::Format3);
    rig.start(&if base == Base::Behind {
        vec![0, 1]
    } else {
        rig.all()
    });
    rig.ready().await?;
    match base {
        // sled has a snapshot only after a second start.
        Base::Older => {
            rig.write(5).await?;
            rig.stop().await;
            rig.start(&rig.all());
            rig.ready().await?;
        }
        Base::Compressed => write_text(rig).await?,
        Base::Large => {
            put_unchecked(rig, beacon(), Bytes::new()).await?;
            write_ballast(rig, 235).await?;
        }
        _ => {}
    }
    rig.write(if base == Base::Older { 10 } else { 35 }).await?;
    // Afterwards, all members have applied everything.
    if let Some(wrong) = rig.wrong_answer().await? {
        return Err(wrong);
    }
    if base == Base::Behind {
        purge_logs(rig).await?;
    }
    // A stop would save the index of keys.
    if matches!(base, Base::Killed | Base::Large) {
        rig.kill(&rig.all());
    }
    rig.stop().await;
    Ok(())
}

/// A leader puts off a purge while it tries to send those entries, so the first writes do not
/// always make the last member need a snapshot.
async fn purge_logs(rig: &mut Rig) -> Verdict {
    let opened = Regex::new(r"log opened .*entries=(\d+)").unwrap();
    let are_short = async |rig: &mut Rig| {
        rig.stop().await;
        rig.start(&[0, 1]);
        rig.ready().await?;
        let is_short = |at: usize| {
            let log = rig.cluster.nodes[at].log();
            opened.captures_iter(&log).last().unwrap()[1]
                .parse::<usize>()
                .unwrap()
                < 30
        };
        if is_short(0) && is_short(1) {
            return Ok(());
        }
        rig.write(10).await?;
        Err(text("a log is still long"))
    };
    rig.until("purged logs", are_short).await
}

async fn write_text(rig: &mut Rig) -> Verdict {
    let client = rig.long_timeout_client();
    let key = |number| format!("key-text-{number}");
    for number in 0..400 {
        let value = [noise(-2, 3000), noise(1000 + number, 50)].concat();
        rig.ledger
            .put(&client, key(number), value.into(), 0)
            .await
            .map_err(text)?;
    }
    for number in (0..400).step_by(8) {
        rig.ledger
            .delete(&client, key(number))
            .await
            .map_err(text)?;
    }
    Ok(())
}

/// A key of [`Base::Large`]. Another copy of it in the value files shows that the index of keys was
/// saved.
pub(super) fn beacon() -> Bytes {
    noise(-1, 30_000)
}

/// Writes zeros, which take next to no space.
pub(super) async fn write_ballast(rig: &mut Rig, mebibytes: usize) -> Verdict {
    for _ in 0..mebibytes {
        put_unchecked(rig, "ballast".into(), vec![0; 1 << 20].into()).await?;
    }
    Ok(())
}

async fn put_unchecked(rig: &mut Rig, key: Bytes, value: Bytes) -> Verdict {
    let request = put_request(key, value);
    let client = rig.long_timeout_client();
    rig.until("a write", async |_| {
        client.put(request.clone()).await.map(drop).map_err(text)
    })
    .await
}
