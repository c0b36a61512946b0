//! `lock` and `elect`: hold a lock or lead an election until interrupted, or while a command runs.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use kv_process::{errln, output::closed};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::commands::{Outcome, Session};
use super::exit::{Exit, Failure};
use super::forms::Forms;
use super::interrupts::Interrupts;
use super::output::kv_table;
use super::program::Program;
use super::values::{bytes_parser, parse_positive};
use super::{fields, json, output};
use kv_client::{Error, Lease};

pub(super) const LOCK_HELP: &str = "\
Without COMMAND, prints the key that represents the lock, and unlocks when interrupted or when its output is closed.

With COMMAND, runs it while holding the lock, and exits with its exit code. The command receives the key in \
ETCD_LOCK_KEY, and a fencing token in ETCD_LOCK_REV: a number that increases with each new holder. Pass it on to \
the protected resource, so that it can reject a holder that was paused for too long. If the lock is lost, the command is \
killed; without a terminal, so are all processes that it started. SIGTERM is passed on to the command, which keeps the lock until \
it has ended.";

/// Arguments of `lock`.
#[derive(Clone, Debug, clap::Args)]
pub struct LockArgs {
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
pub struct ElectArgs {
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
    pub(super) async fn lock(&self, args: &LockArgs) -> Outcome {
        let mut interrupts = Interrupts::listen()?;
        let lease = self.client.lease(args.ttl).await?;
        let lock = tokio::select! {
            lock = self.client.lock(&lease, &args.name) => lock?,
            () = interrupts.next() => return given_up(lease).await,
            () = closed(), if args.command.is_empty() => return unread(lease).await,
        };
        let held = match Program::of_words(&args.command) {
            Some(program) => {
                let variables = [
                    ("ETCD_LOCK_KEY", OsString::from_vec(lock.key().to_vec())),
                    ("ETCD_LOCK_REV", lock.revision().to_string().into()),
                ];
                // A program in another process group could not read from the terminal, for example
                // a password.
                let as_group = File::open("/dev/tty").is_err();
                tokio::select! {
                    code = program.run_until_asked(variables, &mut interrupts, as_group) => code.map(Exit::Program),
                    loss = lease.lost() => Err(Error::LeaseLost(loss).into()),
                }
            }
            None => match self.show_held(lock.key(), false).await {
                Ok(_) => hold(&lease, &mut interrupts).await,
                failed => failed,
            },
        };
        // Even if the outcome of this is unknown, the lock ends with the lease.
        let unlocked = lease.revoke().await;
        let exit = held?;
        match (unlocked, exit) {
            // The command has run, and only its own exit code says whether it was successful.
            (Err(error), Exit::Program(_)) => errln!(
                "others may have to wait until the lease ends: {}",
                kv_process::plain::Plain(error)
            ),
            (unlocked, _) => unlocked?,
        }
        Ok(exit)
    }

    pub(super) async fn elect(&self, args: &ElectArgs) -> Outcome {
        let Some(proposal) = &args.proposal else {
            return self.listen(&args.name).await;
        };
        let mut interrupts = Interrupts::listen()?;
        let lease = self.client.lease(args.ttl).await?;
        let leadership = tokio::select! {
            leadership = self.client.campaign(&lease, &args.name, proposal.clone()) => leadership?,
            () = interrupts.next() => return given_up(lease).await,
            () = closed() => return unread(lease).await,
        };
        let held = match self.show_held(leadership.key(), true).await {
            Ok(_) => hold(&lease, &mut interrupts).await,
            // Without this program, nobody would lead until the lease ends.
            failed => failed,
        };
        let resigned = lease.revoke().await;
        let exit = held?;
        resigned?;
        Ok(exit)
    }

    async fn listen(&self, name: &[u8]) -> Outcome {
        let mut observed = self.client.observe(name);
        loop {
            let leader = tokio::select! {
                leader = observed.next() => leader?,
                () = closed() => return Ok(Exit::Ok),
            };
            let answer = RangeResponse {
                header: Some(observed.header()),
                kvs: vec![leader],
                ..Default::default()
            };
            self.show_keys(&answer, false)?;
        }
    }

    /// Prints the key that represents a lock or a leadership and, with `value`, its value.
    async fn show_held(&self, key: &Bytes, value: bool) -> Outcome {
        let request = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let answer = self.client.range(request).await?;
        self.show_keys(&answer, !value)
    }

    fn show_keys(&self, answer: &RangeResponse, keys_only: bool) -> Outcome {
        let view = output::RangeView {
            keys_only,
            ..Default::default()
        };
        self.show(
            Forms::new(
                || json::range(answer),
                || output::range(answer, view, self.global.notation()),
            )
            .table(|| kv_table(&answer.kvs))
            .fields(|| fields::range(answer))
            .protobuf(answer),
        )
    }
}

/// Waits for an interrupt, for standard output to be closed, or for the lease to be lost.
async fn hold(lease: &Lease, interrupts: &mut Interrupts) -> Outcome {
    tokio::select! {
        () = interrupts.next() => Ok(Exit::Ok),
        () = closed() => Ok(Exit::Ok),
        loss = lease.lost() => Err(Error::LeaseLost(loss).into()),
    }
}

/// Standard output was closed.
async fn unread(lease: Lease) -> Outcome {
    lease.revoke().await?;
    Ok(Exit::Ok)
}

/// Interrupted while waiting.
async fn given_up(lease: Lease) -> Outcome {
    lease.revoke().await?;
    Err(Failure::new(
        Exit::Other,
        "interrupted while waiting",
        "this client is no longer in the queue; run the command again to rejoin it",
    ))
}
