//! Runs the command that the arguments select, and returns its exit code.
//!
//! `Global` holds the flags that all commands share. `Caller` says where a command was entered,
//! such as in a shell or at the prompt of `repl`. `Action::Rewrite` covers undo, revert, export and
//! import.

use std::io::IsTerminal;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use kv_client::{Client, Error, prefix_end};
use kv_names::NAMES;
use kv_process::errln;
use kv_proto::{authpb::permission::Type, etcdserverpb::request_op::Request, internals::ErrorCode};
use tracing::level_filters::LevelFilter;

use super::{
    accounts::{AuthCommand, UserCommand},
    archive,
    args::{Action, Cli, EndpointCommand},
    caller::Caller,
    check,
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::{Global, WriteOut},
    help::completion::completion,
    hint_command::HintCommandBuilder,
    ignored_settings::uses_endpoints,
    lease::LeaseCommand,
    members::MemberCommand,
    migrate,
    names::NamesCommand,
    output,
    permissions::RequiredPermissions,
    program::CLIENT_PROGRAM,
    ranges::key_bounds,
    recover, repl,
    snapshot::{self, SnapshotCommand},
    when::RevOrTime,
};
use crate::bench;

impl Cli {
    /// Runs a command. Its response goes to standard output, errors go to standard error.
    ///
    /// Requires a multi-threaded tokio runtime with I/O and time; `bench` uses all of its threads.
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async { run_and_report(self, Caller::Shell).await.into() })
    }

    /// What to log unless `RUST_LOG` is set.
    #[must_use]
    pub fn log_level(&self) -> LevelFilter {
        if self.global.debug {
            LevelFilter::DEBUG
        } else {
            LevelFilter::ERROR
        }
    }
}

/// Runs a line of `repl`. If the lines come from a script, hints are written for a shell rather
/// than for the prompt, because that is where they will be used.
fn run_repl_line(cli: Cli) -> LocalBoxFuture<'static, Exit> {
    if std::io::stdin().is_terminal() {
        run_and_report(cli, Caller::Prompt)
    } else {
        run_and_report(cli, Caller::Shell)
    }
}

/// Runs a command and prints its error, if any.
pub(crate) fn run_and_report(
    Cli { mut global, action }: Cli,
    caller: Caller,
) -> LocalBoxFuture<'static, Exit> {
    Box::pin(async move {
        // `resolve` determines the endpoints and reads the password.
        let outcome = match global.resolve().await {
            Ok(()) => dispatch(&global, action.as_ref(), caller).await,
            Err(failure) => {
                // The directory of a restore that fails before it runs is marked too, so that no
                // node starts on it without the data.
                if let Some(Action::Snapshot(SnapshotCommand::Restore(restore))) = &action {
                    restore.mark_target_unfinished();
                }
                Err(failure)
            }
        };

        let mut failure = match outcome {
            Ok(exit) => return exit,
            Err(failure) => failure,
        };

        if let Some(action) = action
            && failure.is_permission_denied()
            && let Some(hint) = missing_permission_hint(&global, &action).await
        {
            failure = Failure::new(failure.exit, failure.message, hint);
        }
        // This error has the command that raises the quota.
        if failure.error_code() == Some(ErrorCode::PrefixQuotaExceeded) {
            let hint_builder = HintCommandBuilder::new(&global, caller);
            failure.message = hint_builder.complete_advice(&failure.message);
        }
        print_failure(&global, failure)
    })
}

/// The permissions that a denied command needs. `None` if the command has already named them, or if
/// they depend on the data.
async fn missing_permission_hint(global: &Global, action: &Action) -> Option<String> {
    let required = match action {
        Action::Get(get) => {
            RequiredPermissions::for_request(&Request::RequestRange(get.args.range.request()))
        }
        Action::Ls(args) => RequiredPermissions::for_request(&Request::RequestRange(
            args.to_get_args().range.request(),
        )),
        Action::Edit(args) => {
            let no_range_end = Default::default();
            RequiredPermissions::for_keys(Type::Readwrite, args.key.clone(), no_range_end)
        }
        Action::Put(args) if args.expected_revision().is_some() => {
            // A conditional put also needs permission to read the key. So does a put with
            // `prev_kv`, which is set here to get the same permissions.
            let mut request = args.write.request(Default::default());
            request.prev_kv = true;
            RequiredPermissions::for_request(&Request::RequestPut(request))
        }
        Action::Put(args) => RequiredPermissions::for_request(&Request::RequestPut(
            args.write.request(Default::default()),
        )),
        Action::Del {
            args,
            dry_run: false,
        } => RequiredPermissions::for_request(&Request::RequestDeleteRange(args.request())),
        Action::Watch(RevOrTime { args, .. }) => {
            let (key, range_end) = key_bounds(
                args.key.as_ref()?,
                args.range_end.as_ref(),
                args.prefix,
                args.from_key,
            );
            RequiredPermissions::for_keys(Type::Read, key, range_end)
        }
        Action::Lock(args) => {
            RequiredPermissions::for_lock_or_election(&args.name, Type::Readwrite)
        }
        Action::Elect(args) if args.listen => {
            RequiredPermissions::for_lock_or_election(&args.name, Type::Read)
        }
        Action::Elect(args) => {
            RequiredPermissions::for_lock_or_election(&args.name, Type::Readwrite)
        }
        Action::Lease(command) if !matches!(command, LeaseCommand::Prune(_)) => {
            return Some("renewing or revoking a lease needs write permission for all its keys, and listing needs read permission".to_owned());
        }
        Action::Del {
            args,
            dry_run: true,
        } => {
            let delete = args.request();
            RequiredPermissions::for_keys(Type::Readwrite, delete.key, delete.range_end)
        }
        Action::History(_) => {
            return Some("this needs read permission for all affected keys".to_owned());
        }
        Action::Rewrite(_) => {
            return Some("this needs read permission for all affected keys, and write permission for those that change".to_owned());
        }
        Action::Names(command) => {
            let access = match command {
                NamesCommand::List(_) | NamesCommand::Export(_) => Type::Read,
                _ => Type::Readwrite,
            };
            RequiredPermissions::for_keys(access, NAMES.into(), prefix_end(NAMES.as_bytes()))
        }
        Action::Txn(_) | Action::Bench(_) | Action::Check(_) => return None,
        _ => {
            return Some("this needs the root role; as root: user grant-role NAME root".to_owned());
        }
    };

    Some(Box::pin(required.into_hint(global.config())).await)
}

/// For commands in other crates that should connect and fail like those of the client.
impl Global {
    /// The client that the flags describe. Prompts for a missing password.
    ///
    /// # Errors
    /// The exit code. The reason has been printed.
    pub async fn client(&mut self) -> Result<Client, Exit> {
        self.resolve()
            .await
            .and_then(|()| self.refuse_unused_tls())
            .map_err(|failure| print_failure(self, failure))?;
        self.connect(self.config())
            .map_err(|error| self.report(error))
    }

    /// Prints an error with a hint, and returns its exit code.
    pub fn report(&self, error: Error) -> Exit {
        print_failure(self, error.into())
    }
}

/// Prints a failure, and returns its exit code.
fn print_failure(global: &Global, mut failure: Failure) -> Exit {
    // Some hints suggest a serializable read. With `--user`, that needs a login, which fails
    // without a majority too.
    if failure.exit == Exit::NoQuorum && failure.is_quorum_error() && global.user.is_some() {
        failure.hint += "; without a majority, --user can only see the status: restore the majority, or read keys with a user certificate (--cert)";
    }
    if failure.error_code() == Some(ErrorCode::AuthenticationFailed)
        && let Some(credentials) = global.config().credentials
        && credentials.password.trim() != credentials.password
    {
        failure.hint +=
            "; the password begins or ends with white space, which counts as part of it";
    }

    errln!("error: {}", failure.message);
    errln!("hint: {}", failure.hint);
    failure.exit
}

async fn dispatch(global: &Global, command: Option<&Action>, caller: Caller) -> CommandResult {
    if let Some(command) = command {
        check_output_format(global.write_out, command)?;
    }
    // The TLS flags of `migrate` may be for its source alone.
    if uses_endpoints(command) && !matches!(command, Some(Action::Migrate(_))) {
        global.refuse_unused_tls()?;
    }

    match command {
        None if std::io::stdin().is_terminal() => Box::pin(repl::run(global, run_repl_line)).await,
        None => Err(Failure::usage(
            "no command given",
            "--help lists the commands, and repl reads them from standard input",
        )),
        Some(Action::Repl) => Box::pin(repl::run(global, run_repl_line)).await,
        Some(Action::Completion { shell }) => {
            output::print(completion(*shell, Cli::parser(CLIENT_PROGRAM)))?;
            Ok(Exit::Ok)
        }
        Some(Action::Version) => {
            output::print(format!(
                "version: {}\nAPI version: 3.7\n",
                env!("CARGO_PKG_VERSION")
            ))?;
            Ok(Exit::Ok)
        }
        Some(Action::Recover(args)) => recover::run(args).await,
        Some(Action::Bench(command)) => bench::run(global, command).await,
        Some(Action::Check(command)) => check::run(global, command).await,
        Some(Action::Snapshot(command)) => Box::pin(snapshot::run(global, command)).await,
        Some(Action::Migrate(args)) => Box::pin(migrate::run(global, args)).await,
        Some(command) => Box::pin(dispatch_in_session(global, command, caller)).await,
    }
}

/// Runs the commands that use a `Session`. `dispatch` runs the others itself.
async fn dispatch_in_session(global: &Global, command: &Action, caller: Caller) -> CommandResult {
    let session = Session {
        caller,
        ..Session::new(global)?
    };

    match command {
        Action::Get(RevOrTime { args, time }) => {
            session.reject_timestamp_as_revision(args.range.rev).await?;
            let mut args = args.clone();
            if let Some(time) = time {
                args.range.rev = session.revision_at(*time).await?;
            }
            session.get(&args).await
        }
        Action::Put(args) => session.put(args).await,
        Action::Edit(args) => Box::pin(session.edit(args)).await,
        Action::Ls(args) => session.ls(args).await,
        Action::Del {
            args,
            dry_run: true,
        } => session.preview_del(args).await,
        Action::Del {
            args,
            dry_run: false,
        } => session.del(args).await,
        Action::Txn(args) => session.txn(*args).await,
        Action::Compact { revision, physical } => {
            session
                .compact(session.revision_at(*revision).await?, *physical)
                .await
        }
        Action::Status {
            args,
            report: None,
            check,
        } => session.show_overview(*args, *check).await,
        Action::Status {
            report: Some(file), ..
        } => Box::pin(session.save_report(file)).await,
        Action::Top(args) => Box::pin(session.top(*args)).await,
        Action::Endpoint(command) => run_endpoint_command(&session, *command).await,
        Action::Watch(RevOrTime { args, time }) => {
            session.reject_timestamp_as_revision(args.rev).await?;
            let mut args = args.clone();
            if let Some(time) = time {
                // The watch starts with the first change after that time.
                args.rev = session.revision_at(*time).await? + 1;
            }
            session.watch(&args).await
        }
        Action::Lease(command) => session.run_lease_command(command).await,
        Action::Lock(args) => Box::pin(session.lock(args)).await,
        Action::Elect(args) => Box::pin(session.elect(args)).await,
        Action::Member(command) => session.run_member_command(command).await,
        Action::Cluster(command) => session.run_cluster_command(*command).await,
        Action::MoveLeader { member } => {
            session
                .move_leader(session.resolve_member_id(member).await?)
                .await
        }
        Action::Defrag { args, erase_log } => session.defrag(*args, *erase_log).await,
        Action::Alarm(command) => session.alarm(*command).await,
        Action::Quota(command) => Box::pin(session.run_quota_command(command)).await,
        Action::Names(command) => Box::pin(session.run_names_command(command)).await,
        Action::User(command) => session.run_user_command(command).await,
        Action::Role(command) => session.run_role_command(command).await,
        Action::Auth(command) => session.run_auth_command(*command).await,
        Action::History(args) => Box::pin(session.history(args)).await,
        Action::Rewrite(command) => Box::pin(session.run_rewrite_command(command)).await,
        Action::Archive(command) => Box::pin(archive::run(global, command)).await,
        Action::Standby(command) => Box::pin(session.run_standby_command(command)).await,
        Action::Completion { .. }
        | Action::Version
        | Action::Recover(_)
        | Action::Bench(_)
        | Action::Check(_)
        | Action::Snapshot(_)
        | Action::Migrate(_)
        | Action::Repl => unreachable!("handled by dispatch"),
    }
}

async fn run_endpoint_command(session: &Session, command: EndpointCommand) -> CommandResult {
    match command {
        EndpointCommand::Status(args) => {
            let default_format = WriteOut::Simple;
            session.status(args, default_format).await
        }
        EndpointCommand::Health(args) => session.health(args).await,
        EndpointCommand::HashKv { rev, endpoints } => {
            session
                .hash_kv(endpoints, session.revision_at(rev).await?)
                .await
        }
    }
}

/// Rejects output formats that etcdctl does not support, with the same message, but before anything
/// is sent.
fn check_output_format(write_out: Option<WriteOut>, command: &Action) -> Result<(), Failure> {
    let name = match write_out {
        Some(WriteOut::Fields) if lacks_fields_format(command) => "fields",
        Some(WriteOut::Protobuf) if lacks_protobuf_format(command) => "protobuf",
        _ => return Ok(()),
    };

    Err(Failure::usage(
        format!("{name} not supported as output format"),
        "nothing was sent; this command supports -w simple and -w json",
    ))
}

fn lacks_fields_format(command: &Action) -> bool {
    match command {
        Action::Member(command) => !matches!(command, MemberCommand::List { .. }),
        Action::User(UserCommand::Get { detail, .. }) => !detail,
        Action::User(UserCommand::List)
        | Action::Auth(AuthCommand::Status)
        | Action::MoveLeader { .. } => true,
        _ => false,
    }
}

fn lacks_protobuf_format(command: &Action) -> bool {
    matches!(
        command,
        Action::Status { .. }
            | Action::Endpoint(_)
            | Action::Lease(LeaseCommand::Revoke { .. } | LeaseCommand::Prune(_))
            | Action::Snapshot(SnapshotCommand::Status { .. })
    )
}
