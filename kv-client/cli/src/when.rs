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
    when_text::parse_or_zero,
};

/// The help of an argument with a revision that also accepts a time.
pub(crate) fn or_time(help: impl Display) -> String {
    format!("{help}; or a time, such as 10m (ago) or 2026-03-01T14:30:00Z")
}

/// Arguments whose `--rev` also accepts a time.
///
/// `get` and `watch` share their arguments with the lines of `txn` and `watch -i`, which accept
/// only numbers. Other commands have a field of the type [`When`] instead.
#[derive(Clone, Debug)]
pub(crate) struct RevOrTime<A> {
    pub(crate) args: A,
    /// Takes the place of the revision in `args`, which is then 0.
    pub(crate) time: Option<When>,
}

const REV: &str = "rev";
/// How far behind the node that is asked for its revision can be.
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
            time: time_of(matches),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.time = time_of(matches);
        self.args.update_from_arg_matches(matches)
    }
}

fn accept_time(command: Command) -> Command {
    let number = |when| match when {
        When::Revision(revision) => revision,
        _ => 0,
    };
    command.mut_arg(REV, |rev| {
        let help = or_time(rev.get_help().cloned().unwrap_or_default());
        rev.value_parser(move |text: &str| parse_or_zero(text).map(number))
            .help(help)
    })
}

fn time_of(matches: &ArgMatches) -> Option<When> {
    let when = parse_or_zero(matches.get_raw(REV)?.next_back()?.to_str()?).ok()?;
    (!matches!(when, When::Revision(_))).then_some(when)
}

/// Shows how a time was read, so that a wrong day or zone is noticed before keys change.
pub(crate) fn note_moment(when: When) {
    let (moment, about) = match when {
        When::At(moment) => (moment, ""),
        // The node counts back from its own clock.
        When::Ago(ago) => (
            SystemTime::now().checked_sub(ago).unwrap_or(UNIX_EPOCH),
            "about ",
        ),
        _ => return,
    };
    let since_1970 = moment.duration_since(UNIX_EPOCH).unwrap_or_default();
    let local = kv_process::time::local(u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX));
    kv_process::errln!("note: the time is read as {about}{local}");
}

impl Session {
    /// The revision that was current at a time. A revision stands for itself, also with etcd.
    pub(crate) async fn revision_at(&self, when: When) -> Result<i64, Failure> {
        match when {
            When::Revision(revision) => self.check_is_no_time(revision).await.map(|()| revision),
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

    /// Refuses the output of `date +%s` in place of a revision, for which a watch would wait for
    /// ever.
    pub(crate) async fn check_is_no_time(&self, revision: i64) -> Result<(), Failure> {
        let Some(why) = kv_process::time::mistaken_for_revision(revision) else {
            return Ok(());
        };
        // Any user may ask for this, also of etcd.
        let asked = self
            .endpoints
            .iter()
            .map(|endpoint| Box::pin(self.client.status(endpoint)));
        let header = futures::future::select_ok(asked).await?.0.header;
        if header.is_some_and(|header| revision - header.revision > LAG_REVISIONS_MAX) {
            Err(Failure::new(
                Exit::Other,
                why,
                "a number without @ or a unit is a revision",
            ))
        } else {
            Ok(())
        }
    }
}
