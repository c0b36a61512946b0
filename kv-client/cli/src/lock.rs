//! `lock` and `elect`: hold a lock or lead an election until interrupted, or while a command runs.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use kv_process::{errln, output::closed as stdout_closed};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::commands::{CommandResult, Session};
use super::exit::{Exit, Failure};
use super::formats::OutputFormats;
use super::interrupts::Interrupts;
use super::output::kv_table;
use super::program::Program;
use super::values::{bytes_parser, parse_positive};
use super::{fields, json, output};
use kv_client::{Error, LeaseLoss};

pub(super) const LOCK_HELP: &str = "\
Without COMMAND, prints the key that represents the lock, and unlocks when interrupted or when its output is closed.

With COMMAND, runs it while holding the lock, and exits with its exit code. The command receives the key in \
ETCD_LOCK_KEY, and a fencing token in ETCD_LOCK_REV: a number that increases with each new holder. Pass it on to \
the protected resource, so that it can reject a holder that was paused for too long. If the lock is lost, because its lease ends or its key is deleted, the command is \
killed; without a terminal, so are all processes that it started. SIGTERM is passed on to the command, which keeps the lock until \
it has ended.";

/// Arguments of `lock`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LockArgs {
    /// The name of the lock
    #[arg(value_parser = bytes_parser())]
    pub name: Bytes,
    /// Seconds after which others can take the lock if this process stops responding
    #[arg(long, value_name = "TTL", default_value_t = 10, value_parser = parse_positive)]
    pub ttl: i64,
    /// A command to run, with its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<OsString>,
}

/// Arguments of `elect`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ElectArgs {
    /// The name of the election
    #[arg(value_parser = bytes_parser())]
    pub name: Bytes,
    /// Value to publish while leading
    #[arg(value_parser = bytes_parser(), required_unless_present = "listen", conflicts_with = "listen")]
    pub proposal: Option<Bytes>,
    /// Do not take part; print each leader and the values that it publishes
    #[arg(short, long)]
    pub listen: bool,
    /// Seconds after which others can lead if this process stops responding
    #[arg(long, value_name = "TTL", default_value_t = 60, value_parser = parse_positive)]
    pub ttl: i64,
}

impl Session {
    pub(super) async fn lock(&self, args: &LockArgs) -> CommandResult {
        let mut interrupts = Interrupts::listen()?;
        let mutex = self.client.mutex(&args.name).with_ttl(args.ttl);
        let lock = tokio::select! {
            lock = mutex.lock() => lock?,
            () = interrupts.next() => return self.leave_queue(&args.name, Err(interrupted())).await,
            () = stdout_closed(), if args.command.is_empty() => return self.leave_queue(&args.name, Ok(Exit::Ok)).await,
        };

        let result = match Program::from_words(&args.command) {
            Some(program) => {
                let variables = [
                    ("ETCD_LOCK_KEY", OsString::from_vec(lock.key().to_vec())),
                    ("ETCD_LOCK_REV", lock.revision().to_string().into()),
                ];
                // The program gets its own process group only if there is no terminal. In such a
                // group, it could not read from the terminal, for example a password.
                let use_process_group = File::open("/dev/tty").is_err();
                tokio::select! {
                    code = program.run_forwarding_signals(variables, &mut interrupts, use_process_group) => code.map(Exit::Program),
                    loss = lock.lost() => Err(lost(loss)),
                }
            }
            None => {
                let with_value = false;
                match self.show_owner_key(lock.key(), with_value).await {
                    Ok(_) => hold_until_interrupted(lock.lost(), &mut interrupts).await,
                    failed => failed,
                }
            }
        };

        let release = lock.unlock().await;
        self.result_after_release(&args.name, result, release).await
    }

    pub(super) async fn elect(&self, args: &ElectArgs) -> CommandResult {
        // The proposal is missing only with `--listen`.
        let Some(proposal) = &args.proposal else {
            return self.observe_election(&args.name).await;
        };

        let mut interrupts = Interrupts::listen()?;
        let election = self.client.election(&args.name).with_ttl(args.ttl);
        let leader = tokio::select! {
            leader = election.campaign(proposal) => leader?,
            () = interrupts.next() => return self.leave_queue(&args.name, Err(interrupted())).await,
            () = stdout_closed() => return self.leave_queue(&args.name, Ok(Exit::Ok)).await,
        };

        let with_value = true;
        let result = match self.show_owner_key(leader.key(), with_value).await {
            Ok(_) => hold_until_interrupted(leader.lost(), &mut interrupts).await,
            // An early return would skip the resignation, and block other candidates until the
            // lease expires.
            failed => failed,
        };

        let release = leader.resign().await;
        self.result_after_release(&args.name, result, release).await
    }

    /// Returns `result` once the attempt that has just been dropped has left the queue.
    async fn leave_queue(&self, name: &[u8], result: CommandResult) -> CommandResult {
        self.client.finish_releases(name).await?;
        result
    }

    /// Combines the result of the work under a lock with that of the lock's release.
    async fn result_after_release(
        &self,
        name: &[u8],
        result: CommandResult,
        release: Result<(), Error>,
    ) -> CommandResult {
        if matches!(release, Err(Error::LeaseLost(_))) {
            // The lease may be alive. If this fails too, it expires.
            let _ = self.client.finish_releases(name).await;
        }

        match (release, result?) {
            (Ok(()), exit) => Ok(exit),
            (Err(Error::LeaseLost(loss)), _) => Err(lost(loss)),
            // The command has run, and only its own exit code says whether it was successful.
            (Err(error), exit @ Exit::Program(_)) => {
                let error = kv_process::plain::EscapeControls(error);
                errln!("others may have to wait until the lease ends: {error}");
                Ok(exit)
            }
            (Err(error), _) => Err(error.into()),
        }
    }

    async fn observe_election(&self, name: &[u8]) -> CommandResult {
        let mut observer = self.client.election(name).observe();
        loop {
            let leader = tokio::select! {
                leader = observer.next() => leader?,
                () = stdout_closed() => return Ok(Exit::Ok),
            };

            let response = RangeResponse {
                header: Some(observer.header()),
                kvs: vec![leader],
                ..Default::default()
            };
            let keys_only = false;
            self.show_keys(&response, keys_only)?;
        }
    }

    /// Prints the key that represents a lock or a leadership and, with `with_value`, its value.
    async fn show_owner_key(&self, key: &Bytes, with_value: bool) -> CommandResult {
        let request = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        self.show_keys(&response, !with_value)
    }

    fn show_keys(&self, response: &RangeResponse, keys_only: bool) -> CommandResult {
        let view = output::RangeView {
            keys_only,
            ..Default::default()
        };

        self.show(
            OutputFormats::new(
                || json::range(response),
                || output::format_range(response, view, self.global.notation()),
            )
            .table(|| kv_table(&response.kvs))
            .fields(|| fields::range(response))
            .protobuf(response),
        )
    }
}

/// Waits for an interrupt, for standard output to be closed, or for `loss`.
async fn hold_until_interrupted(
    loss: impl Future<Output = LeaseLoss>,
    interrupts: &mut Interrupts,
) -> CommandResult {
    tokio::select! {
        () = interrupts.next() => Ok(Exit::Ok),
        () = stdout_closed() => Ok(Exit::Ok),
        loss = loss => Err(lost(loss)),
    }
}

/// The failure of a holder that has lost its lock or leadership.
fn lost(loss: LeaseLoss) -> Failure {
    let mut failure = Failure::from(Error::LeaseLost(loss));
    if loss == LeaseLoss::Ended {
        failure.message += ", or the holder's key was deleted";
    }
    failure
}

fn interrupted() -> Failure {
    Failure::new(
        Exit::Other,
        "interrupted while waiting",
        "this client is no longer in the queue; run the command again to rejoin it",
    )
}
