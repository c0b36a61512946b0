//! The commands for keys: each sends a request and prints the response in the selected format.

use std::io::{IsTerminal, Write};

use kv_proto::etcdserverpb::{
    CompactionRequest, RangeResponse, ResponseHeader, request_op::Request,
};
use kv_proto::internals::ErrorCode;

use super::{
    caller::Caller,
    exit::{Exit, Failure, rejection_code},
    fields,
    formats::OutputFormats,
    global::{Global, WriteOut},
    hint_command::HintCommandBuilder,
    json,
    key_args::{Consistency, DelArgs, GetArgs, TxnArgs},
    lines,
    output::{self, RangeView, print},
    permissions::RequiredPermissions,
    scope::print_range_note,
    script, text,
    undo_hint::print_undo_hint,
};
use kv_client::{Client, Config, Error, internals::range_streamed};

/// The exit code of a command, or why it failed.
pub(super) type CommandResult = Result<Exit, Failure>;

/// The context in which commands run: a client, the global flags and the output format.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) config: Config,
    /// The flags that all commands share.
    pub(super) global: Global,
    pub(super) endpoints: Vec<String>,
    pub(super) write_out: Option<WriteOut>,
    /// How the program was invoked: from a shell, at its own prompt, or as `etcdctl`.
    pub(super) caller: Caller,
}

impl Session {
    pub(super) fn new(global: &Global) -> Result<Session, Failure> {
        let config = global.config();
        Ok(Session {
            client: global.connect(config.clone())?,
            global: global.clone(),
            config,
            endpoints: global.endpoints.clone(),
            write_out: global.write_out,
            caller: Caller::Shell,
        })
    }

    /// Builds commands that reach the same cluster as this one.
    pub(super) fn hint_builder(&self) -> HintCommandBuilder {
        HintCommandBuilder::new(&self.global, self.caller)
    }

    /// Prints the command that reverses the write with this header.
    pub(super) async fn print_undo_hint(
        &self,
        header: Option<&ResponseHeader>,
        key: &[u8],
        range_end: &[u8],
    ) {
        print_undo_hint(&self.client, &self.hint_builder(), header, key, range_end).await;
    }

    /// A client that only reads the state of the cluster. It can log in without a leader.
    pub(super) fn connect_for_diagnosis(&self) -> Result<Client, Error> {
        self.global.connect_for_diagnosis(self.config.clone())
    }

    /// Prints a response in the selected format, by default as lines.
    pub(super) fn show(&self, formats: OutputFormats<'_>) -> CommandResult {
        self.show_with_default_format(WriteOut::Simple, formats)
    }

    /// Prints a response in the selected format, or in this one if none is selected.
    pub(super) fn show_with_default_format(
        &self,
        default: WriteOut,
        formats: OutputFormats<'_>,
    ) -> CommandResult {
        print(formats.render(self.write_out.unwrap_or(default), self.global.notation()))?;
        Ok(Exit::Ok)
    }

    /// Reads the keys that `get` selects. With `--decode`, Kubernetes objects are replaced by text.
    pub(super) async fn read_range(&self, args: &GetArgs) -> Result<RangeResponse, Failure> {
        let range = &args.range;
        let request = args.revisions.apply_filters(range.request());
        let request = request.map_err(|reason| Failure::usage(reason, "swap them, or omit one"))?;

        let response = if args.stream {
            range_streamed(&self.client, request).await
        } else {
            self.client.range(request).await
        };
        let mut response = response.map_err(|error| read_failure(error, range.consistency))?;

        if args.decode {
            for kv in &mut response.kvs {
                if let Some(lines) = kv_values::render_kubernetes_object(&kv.value) {
                    kv.value = lines.trim_end().to_owned().into();
                }
            }
        }
        Ok(response)
    }

    /// Rejects output formats that cannot show a bare value.
    fn check_value_format(&self, args: &GetArgs) -> Result<(), Failure> {
        let is_simple = matches!(self.write_out, None | Some(WriteOut::Simple));
        let message = if args.print_value_only && !is_simple {
            "--print-value-only works only with -w simple"
        } else if args.raw && (!is_simple || self.global.hex) {
            "--raw works only with -w simple, and without --hex"
        } else {
            return Ok(());
        };
        Err(Failure::usage(message, "omit one of them"))
    }

    pub(super) async fn get(&self, args: &GetArgs) -> CommandResult {
        let range = &args.range;
        let notation = self.global.notation();
        self.check_value_format(args)?;

        let response = self.read_range(args).await?;
        // A second argument may be a typing error, so point out that it ends a range.
        print_range_note(&range.key, range.range_end.as_ref());
        let view = RangeView {
            keys_only: range.keys_only,
            count_only: range.count_only,
        };

        // A terminal would act on the control characters in a value.
        let can_print_raw = !self.global.hex && !std::io::stdout().is_terminal();
        if args.raw && can_print_raw {
            response.kvs.iter().try_for_each(|kv| print(&kv.value))?;
        } else if args.print_value_only && can_print_raw {
            print(output::raw_values(&response))?;
        } else if args.print_value_only || args.raw {
            print(output::readable_values(&response, notation))?;
        } else {
            let formats = OutputFormats::new(
                || json::range(&response),
                || output::format_range(&response, view, notation),
            )
            .fields(|| fields::range(&response))
            .protobuf(&response);
            self.show(if range.count_only {
                formats
            } else {
                formats.table(|| output::kv_table(&response.kvs))
            })?;
        }

        if range.is_single_key() && response.count == 0 {
            let message = format!("key {:?} not found", text::format_key(&range.key));
            return Err(Failure::new(
                Exit::NotFound,
                message,
                "add --prefix --keys-only to list all keys that begin with it",
            ));
        }
        Ok(Exit::Ok)
    }

    pub(super) async fn del(&self, args: &DelArgs) -> CommandResult {
        match self.caller {
            Caller::Etcdctl => print_range_note(&args.key, args.range_end.as_ref()),
            Caller::Shell | Caller::Prompt => args.check_scope()?,
        }

        let request = args.request();
        let response = self.client.delete_range(request.clone()).await?;
        let formats = OutputFormats::new(
            || json::del(&response),
            || output::format_delete(&response, self.global.notation()),
        )
        .fields(|| fields::del(&response))
        .protobuf(&response);
        let result = self.show(if args.prev_kv {
            formats.table(|| output::kv_table(&response.prev_kvs))
        } else {
            formats
        });

        if response.deleted > 0 && std::io::stderr().is_terminal() {
            self.print_undo_hint(response.header.as_ref(), &request.key, &request.range_end)
                .await;
        }
        result
    }

    fn read_txn(&self, args: TxnArgs) -> Result<script::TxnScript, Failure> {
        // Standard output is reserved for the response.
        let mut stderr = std::io::stderr();
        let should_prompt = args.interactive || std::io::stdin().is_terminal();
        let prompt = should_prompt.then_some(&mut stderr as &mut dyn Write);

        let usage_error =
            |reason: String| Failure::usage(format!("transaction: {reason}"), "see: txn --help");
        let mut input = lines::open_stdin().map_err(|error| usage_error(error.to_string()))?;
        let script =
            script::read(&mut *input, prompt).map_err(|error| usage_error(error.to_string()))?;

        if script.is_input_empty {
            return Err(usage_error("standard input is empty".to_owned()));
        }
        if let Some(failure) = &script.unconfirmed_deletion
            && self.caller != Caller::Etcdctl
        {
            return Err(failure.clone());
        }
        Ok(script)
    }

    pub(super) async fn txn(&self, args: TxnArgs) -> CommandResult {
        let script = self.read_txn(args)?;

        let required_permissions =
            RequiredPermissions::for_request(&Request::RequestTxn(script.request.clone()));
        let response = match self.client.txn(script.request).await.map_err(Failure::from) {
            // The server's error does not name the missing permission, so the hint does.
            Err(denied) if denied.is_permission_denied() => {
                let hint = Box::pin(required_permissions.into_hint(self.config.clone())).await;
                return Err(Failure::new(denied.exit, denied.message, hint));
            }
            response => response?,
        };

        // A `RangeView` holds the flags, such as `--keys-only`, that affect how the response to one
        // operation is printed.
        let views = if response.succeeded {
            &script.success_views
        } else {
            &script.failure_views
        };
        self.show(
            OutputFormats::new(
                || json::txn(&response),
                || output::format_txn(&response, views, self.global.notation()),
            )
            .fields(|| fields::txn(&response))
            .protobuf(&response),
        )?;
        Ok(if response.succeeded {
            Exit::Ok
        } else {
            Exit::CompareFailed
        })
    }

    pub(super) async fn compact(&self, revision: i64, physical: bool) -> CommandResult {
        let request = CompactionRequest { revision, physical };
        let response = self.client.compact(request).await?;
        self.show(OutputFormats::new(
            || json::header_only(response.header.as_ref()),
            || format!("compacted revision {revision}\n"),
        ))
    }
}

/// The failure of a read, with a hint about flags of `get` that can help.
fn read_failure(error: Error, consistency: Consistency) -> Failure {
    let mut failure = Failure::from(error.clone());
    let extra_hint = match &error {
        _ if failure.is_quorum_error() && consistency == Consistency::Linearizable => {
            "; --consistency s needs no quorum"
        }
        _ if matches!(
            rejection_code(&error),
            Some(ErrorCode::Compacted | ErrorCode::FutureRevision)
        ) =>
        {
            "; omit --rev to read the current revision"
        }
        // This is tonic's message for a response that exceeds the client's size limit.
        Error::Rejected { message, .. } if message.contains("decoded message length") => {
            "; raise --max-recv-bytes, or read fewer keys with --limit"
        }
        _ => "",
    };

    failure.hint.push_str(extra_hint);
    failure
}
