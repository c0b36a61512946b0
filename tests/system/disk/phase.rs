//! The activities of a node, such as startup and compaction, whose file operations a sweep makes
//! fail.

use kv_proto::etcdserverpb::CompactionRequest;

use super::Verdict;
use super::image::{paths_in, remove, value_files};
use super::ledger::heads;
use super::prepared::{Base, Bench, beacon, write_ballast};
use super::rig::{Rig, text};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// After a kill.
    Start,
    /// Enough writes for the store to be synced and the log to be purged.
    Flush,
    /// With `defrag`.
    Compact,
    /// Like `Compact`, for a store with a compression dictionary.
    Recompress,
    SaveIndex,
    /// The upgrade from store format 3 to 4.
    Format,
    /// The first start on a store as 0.1.2 leaves it.
    NoManifest,
    /// From the start of the member that needs the snapshot.
    Install,
    Stop,
}

impl Phase {
    pub(super) fn all(size: usize) -> Vec<Phase> {
        use Phase::*;
        let mut all = vec![
            Start, Flush, Compact, Recompress, SaveIndex, Format, NoManifest, Stop,
        ];
        all.extend((size > 1).then_some(Install));
        all
    }

    /// The nodes whose disks fail: all at once, so that no intact member can hide a loss.
    pub(super) fn victims(self, rig: &Rig) -> Vec<usize> {
        if self == Phase::Install {
            vec![2]
        } else {
            rig.all()
        }
    }

    /// Does what comes before the phase.
    pub(super) async fn approach(self, bench: &mut Bench) -> Verdict {
        let base = match self {
            Phase::Start | Phase::Flush | Phase::Compact | Phase::Stop => Base::Killed,
            Phase::NoManifest => Base::Stopped,
            Phase::Recompress => Base::Compressed,
            Phase::SaveIndex => Base::Large,
            Phase::Format => Base::Format3,
            Phase::Install => Base::Behind,
        };
        bench.reset(base).await?;
        let rig = &mut bench.rig;
        match self {
            // The format changes by itself, so the test could be too late for it after the start.
            Phase::Start | Phase::Format => {}
            Phase::NoManifest => {
                let dir = rig.cluster.dir();
                for path in paths_in(dir)
                    .iter()
                    .filter(|path| path.ends_with("MANIFEST"))
                {
                    remove(&dir.join(path));
                }
            }
            Phase::Install => rig.start(&[0, 1]),
            _ => rig.start(&rig.all()),
        }
        rig.ready().await
    }

    /// Does the work, and fails unless it is seen to be done. It may be cancelled.
    pub(super) async fn run(self, rig: &mut Rig) -> Verdict {
        let victims = self.victims(rig);
        match self {
            Phase::Start | Phase::NoManifest => {
                rig.start(&victims);
                rig.ready().await
            }
            Phase::Format => start_until(rig, &victims, "has changed its format").await,
            Phase::Install => start_until(rig, &victims, "snapshot installed").await,
            Phase::Flush => rig.write(12).await,
            Phase::Compact | Phase::Recompress => compact(rig).await,
            Phase::SaveIndex => save_index(rig).await,
            Phase::Stop => {
                rig.stop().await;
                Ok(())
            }
        }
    }
}

async fn start_until(rig: &mut Rig, nodes: &[usize], line: &str) -> Verdict {
    rig.start(nodes);
    let is_logged = async |rig: &mut Rig| {
        let silent = nodes
            .iter()
            .find(|at| !rig.cluster.nodes[**at].log().contains(line));
        silent.map_or(Ok(()), |at| Err(format!("n{} has not logged it", at + 1)))
    };
    rig.until(line, is_logged).await?;
    rig.ready().await
}

async fn compact(rig: &mut Rig) -> Verdict {
    let client = rig.long_timeout_client();
    let revision = client
        .status(rig.url(0))
        .await
        .map_err(text)?
        .header
        .unwrap()
        .revision;
    client
        .compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .map_err(text)?;
    let calls = rig
        .all()
        .into_iter()
        .map(|at| client.defragment(rig.url(at)));
    let answers = futures::future::join_all(calls).await;
    answers
        .into_iter()
        .try_for_each(|answer| answer.map(drop).map_err(text))
}

async fn save_index(rig: &mut Rig) -> Verdict {
    let beacon = beacon();
    let copies = |rig: &Rig| {
        let files = value_files(rig.cluster.dir());
        let heads = files.values().flat_map(|file| heads(file));
        heads.filter(|(head, _)| beacon.starts_with(head)).count()
    };
    let wanted = copies(rig) + rig.all().len();
    write_ballast(rig, 4).await?;
    let is_saved = async |rig: &mut Rig| {
        (copies(rig) >= wanted)
            .then_some(())
            .ok_or_else(|| text("it is in no file"))
    };
    rig.until("the saved index", is_saved).await
}
