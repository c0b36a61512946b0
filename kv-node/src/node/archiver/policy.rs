//! Archiving and encryption are cluster-wide settings. A leader that has the flags records them in the charter. A leader that lacks them
//! refuses to upload and warns, instead of silently archiving less. Only the flag value `none` removes a setting.

use std::time::Duration;

use kv_core::internals::LogCommand;
use kv_proto::copies;
use tokio::time::{Instant, sleep};

use super::{ms, publish};
use crate::{
    format::types::Charter,
    node::{
        Node,
        copies::{CopyOptions, POLL_INTERVAL},
    },
};

/// Members that have just started need about a second to learn each other's releases.
const RELEASES_KNOWN_WITHIN: Duration = Duration::from_secs(3);

const NOT_ARCHIVING: &str = "this cluster has an archive, but its leader lacks --archive: give all members the flag, or --archive none to stop archiving";

/// Applies a leader's flags to a charter.
fn apply(options: &CopyOptions, charter: &mut Charter) {
    if options.archive.is_some() || options.stops_archiving {
        charter.archive = options.archive.as_ref().map(ToString::to_string);
    }
    if !options.recipients.is_empty() {
        charter.is_encrypted = true;
        charter.has_stopped_encrypting = false;
    } else if options.stops_encrypting && charter.is_encrypted {
        charter.is_encrypted = false;
        charter.has_stopped_encrypting = true;
    }
}

/// Whether a node with these flags would write a plain copy of a cluster that encrypts them.
pub(crate) fn lacks_key(options: &CopyOptions, charter: &Charter) -> bool {
    charter.is_encrypted && options.recipients.is_empty() && !options.stops_encrypting
}

/// The URL of the cluster's archive, if a leader with these flags would fail to maintain it.
fn neglected(options: &CopyOptions, charter: &Charter) -> Option<String> {
    planted!("missing-archive-flag-unnoticed" => return None);
    charter
        .archive
        .clone()
        .filter(|_| options.archive.is_none() && !options.stops_archiving)
}

/// Keeps the charter in line with the flags while this node leads, or reports that it lacks one.
pub(crate) async fn run(node: Node, options: CopyOptions) {
    let differs = |charter: &Charter| {
        let mut wanted = charter.clone();
        apply(&options, &mut wanted);
        wanted != *charter
    };
    let mut charters = node.inner.charter.clone();
    while charters
        .wait_for(|charter| differs(charter) || neglected(&options, charter).is_some())
        .await
        .is_ok()
    {
        sleep(POLL_INTERVAL).await;
        let Some(term) = node.inner.leadership.own_term() else {
            continue;
        };
        let seen = node.charter();
        if differs(&seen) && node.may_amend() {
            let amendment = LogCommand::Amend(seen.amended(None, |charter| apply(&options, charter)));
            if let Err(error) = node.apply_in_term(term, &amendment).await {
                tracing::debug!(%error, "cannot record the archive and encryption settings yet");
            }
        } else if let Some(url) = neglected(&options, &seen) {
            warn_while_leading(&node, term, url).await;
        }
    }
}

async fn warn_while_leading(node: &Node, term: u64, url: String) {
    tracing::warn!(archive = url, "{NOT_ARCHIVING}");
    let began = Instant::now();
    let report = || {
        // Read the charter each time: a new leader may not have applied the amendment that disabled archiving yet.
        let report = node.charter().archive.clone().map(|url| {
            let mut report = copies::Archive::default();
            report.url = url;
            report.error = Some(NOT_ARCHIVING.to_owned());
            report.is_refused = true;
            report.lag_ms = ms(began.elapsed());
            report
        });
        publish(node, report);
    };
    node.while_leading(term, report).await;
    publish(node, None);
}

/// Waits briefly until the cluster can have a charter, so that even its first segment names its history.
pub(super) async fn await_history(node: &Node) {
    while !node.may_amend() && node.uptime() < RELEASES_KNOWN_WITHIN && node.inner.compatible_with.is_none() {
        sleep(POLL_INTERVAL / 4).await;
    }
}

#[cfg(test)]
mod tests {
    use kv_archive::{Archive, Recipients};

    use super::*;

    const KEY: &str = "age13u3pzerdsg55cj45e4uveltnlprs3f0ar4m630gydjkx97klu5cq6tvrln";

    #[test]
    fn a_missing_flag_is_refused_and_only_none_turns_it_off() {
        let complete = CopyOptions {
            archive: Some(Archive::open("file:///archive").unwrap()),
            recipients: Recipients::parse([KEY]).unwrap(),
            ..CopyOptions::default()
        };
        let bare = CopyOptions::default();
        let off = CopyOptions {
            stops_archiving: true,
            stops_encrypting: true,
            ..CopyOptions::default()
        };
        let mut charter = Charter::default();
        for (leader, is_refused) in [
            (&bare, false),
            (&complete, false),
            (&bare, true),
            (&off, false),
            (&bare, false),
        ] {
            apply(leader, &mut charter);
            assert_eq!(lacks_key(leader, &charter), is_refused);
            assert_eq!(
                neglected(leader, &charter).as_deref(),
                is_refused.then_some("file:///archive")
            );
        }
        assert!(charter.has_stopped_encrypting, "a later archive may be plain");
        apply(&complete, &mut charter);
        assert!(!charter.has_stopped_encrypting);
    }
}
