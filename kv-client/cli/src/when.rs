//! Lets commands accept a time in place of a revision.

use std::{
    fmt::Display,
    time::{SystemTime, UNIX_EPOCH},
};

use clap::{ArgMatches, Args, Command, FromArgMatches};
use kv_client::When;

use crate::{
    commands::Session,
    exit::{Exit, Failure},
    when_text::parse_allowing_zero,
};

/// The help of an argument with a revision that also accepts a time.
pub(crate) fn with_time_help(help: impl Display) -> String {
    format!("{help}; or a time, such as 10m (ago) or 2026-03-01T14:30:00Z")
}

/// Arguments whose `--rev` also accepts a time.
///
/// `get` and `watch` share their arguments with the lines of `txn` and `watch -i`, which accept
/// only numbers. Other commands have a field of the type [`When`] instead.
#[derive(Clone, Debug)]
pub(crate) struct RevOrTime<A> {
    pub(crate) args: A,
    /// The time given for `--rev`, in which case the revision in `args` is 0. `None` if `--rev` is
    /// absent or a revision.
    pub(crate) time: Option<When>,
}

const REV_ARG_ID: &str = "rev";
/// How many revisions a node is assumed to lag behind the cluster at most. A number that exceeds a
/// node's revision by more than this is therefore not a revision of the cluster.
const LAG_REVISIONS_MAX: i64 = 1_000_000;

impl<A: Args> Args for RevOrTime<A> {
    fn augment_args(command: Command) -> Command {
        accept_time(A::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        accept_time(A::augment_args_for_update(command))
    }
}

impl<A: FromArgMatches> FromArgMatches for RevOrTime<A> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(RevOrTime {
            args: A::from_arg_matches(matches)?,
            time: parse_time_arg(matches),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.time = parse_time_arg(matches);
        self.args.update_from_arg_matches(matches)
    }
}

/// Makes `--rev` accept a time, and parse it as revision 0. `parse_time_arg` recovers the time from
/// the raw argument.
fn accept_time(command: Command) -> Command {
    command.mut_arg(REV_ARG_ID, |rev| {
        let help = with_time_help(rev.get_help().cloned().unwrap_or_default());
        // `parse_allowing_zero` reads a time, or a revision that may be 0.
        rev.value_parser(move |text: &str| parse_allowing_zero(text).map(revision_or_zero))
            .help(help)
    })
}

fn revision_or_zero(when: When) -> i64 {
    match when {
        When::Revision(revision) => revision,
        _ => 0,
    }
}

fn parse_time_arg(matches: &ArgMatches) -> Option<When> {
    let text = matches.get_raw(REV_ARG_ID)?.next_back()?.to_str()?;
    match parse_allowing_zero(text).ok()? {
        When::Revision(_) => None,
        time => Some(time),
    }
}

/// Shows how a time was read, so that a wrong day or zone is noticed before keys change.
pub(crate) fn print_resolved_time(when: When) {
    let (moment, qualifier) = match when {
        When::At(moment) => (moment, ""),
        // The node counts back from its own clock.
        When::Ago(ago) => (
            SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH),
            "about ",
        ),
        _ => return,
    };

    let since_epoch = moment.duration_since(UNIX_EPOCH).unwrap_or_default();
    let local = kv_process::time::local(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX));
    kv_process::errln!("note: the time is read as {qualifier}{local}");
}

impl Session {
    /// The revision that was current at a time. A revision is returned unchanged, so that this also
    /// works with etcd, which cannot resolve times.
    pub(crate) async fn revision_at(&self, when: When) -> Result<i64, Failure> {
        match when {
            When::Revision(revision) => self
                .reject_timestamp_as_revision(revision)
                .await
                .map(|()| revision),
            time => {
                let revision = self.client.revision_at(time).await?.revision;
                if revision == kv_core::State::FIRST_REVISION {
                    kv_process::errln!(
                        "note: that time is before the first write, when the store was empty"
                    );
                }
                Ok(revision)
            }
        }
    }

    /// Like [`Session::revision_at`], but refuses a time before the first write, because a revert
    /// to it would delete all selected keys.
    pub(crate) async fn revision_to_revert_to(&self, when: When) -> Result<i64, Failure> {
        if matches!(when, When::Revision(_)) {
            return self.revision_at(when).await;
        }

        match self.client.revision_at(when).await?.revision {
            kv_core::State::FIRST_REVISION => Err(Failure::new(
                Exit::Other,
                "that time is before the first write, when the store was empty",
                "nothing was changed; check the time, or pass --to 1 to delete the keys",
            )),
            revision => Ok(revision),
        }
    }

    /// Refuses the output of `date +%s` in place of a revision, because a watch would wait for it
    /// forever.
    pub(crate) async fn reject_timestamp_as_revision(&self, revision: i64) -> Result<(), Failure> {
        let Some(reason) = kv_process::time::unix_timestamp_hint(revision) else {
            return Ok(());
        };

        // Such a number can be a real revision, so compare it with the store's. The status call
        // reports that to any user, and etcd supports it too.
        let requests = self
            .endpoints
            .iter()
            .map(|endpoint| Box::pin(self.client.status(endpoint)));
        let (status, _) = futures::future::select_ok(requests).await?;
        let header = status.header;

        if header.is_some_and(|header| revision - header.revision > LAG_REVISIONS_MAX) {
            Err(Failure::new(
                Exit::Other,
                reason,
                "a number without @ or a unit is a revision",
            ))
        } else {
            Ok(())
        }
    }
}
