//! The commands for keys: each sends a request and prints the response in the selected format.

use std::io::{IsTerminal, Write};

use bytes::Bytes;
use kv_process::errln;
use kv_proto::etcdserverpb::{CompactionRequest, RangeResponse, request_op::Request};

use super::{
    exit::{Exit, Failure},
    fields,
    forms::Forms,
    global::{Global, WriteOut},
    json,
    key_args::{Consistency, DelArgs, GetArgs, GetExtra, PutArgs, RangeArgs, TxnArgs},
    lines::{self, INPUT_BYTES_MAX, SharedStdin},
    output::{self, RangeView, print},
    program::NODE_PROGRAM,
    range_warning::{note_range, warn_of_range, warn_of_ranges},
    rights::Needs,
    script, text,
};
use kv_client::{Client, Config, Error, internals::range_streamed};

/// The exit code of a command, or why it failed.
pub(super) type Outcome = Result<Exit, Failure>;

/// A client and its output format.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) config: Config,
    pub(super) global: Global,
    pub(super) endpoints: Vec<String>,
    pub(super) write_out: Option<WriteOut>,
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
        })
    }

    /// A client that only reads the state of the cluster. It can log in without a leader.
    pub(super) fn diagnosis_client(&self) -> Result<Client, Error> {
        self.global.connect_for_diagnosis(self.config.clone())
    }

    /// Prints a response in the selected format, by default as lines.
    pub(super) fn show(&self, forms: Forms<'_>) -> Outcome {
        self.show_or(WriteOut::Simple, forms)
    }

    /// Prints a response in the selected format, or in this one if none is selected.
    pub(super) fn show_or(&self, default: WriteOut, forms: Forms<'_>) -> Outcome {
        print(forms.shown(self.write_out.unwrap_or(default), self.global.notation()))?;
        Ok(Exit::Ok)
    }

    async fn read(&self, range: &RangeArgs, extra: GetExtra) -> Result<RangeResponse, Failure> {
        let request = extra.revisions.filter(range.request());
        let request = request.map_err(|why| Failure::usage(why, "swap them, or omit one"))?;
        let answer = if extra.stream {
            range_streamed(&self.client, request).await
        } else {
            self.client.range(request).await
        };
        let mut answer = answer.map_err(|error| unread(error, range.consistency))?;
        for kv in answer.kvs.iter_mut().filter(|_| extra.decode) {
            if let Some(lines) = kv_values::internals::decoded(&kv.value) {
                kv.value = lines.trim_end().to_owned().into();
            }
        }
        Ok(answer)
    }

    pub(super) async fn get(&self, args: &GetArgs, extra: GetExtra) -> Outcome {
        let range = &args.range;
        let notation = self.global.notation();
        if args.print_value_only && !matches!(self.write_out, None | Some(WriteOut::Simple)) {
            return Err(Failure::usage(
                "--print-value-only works only with -w simple",
                "omit one of them",
            ));
        }
        let answer = self.read(range, extra).await?;
        note_range(&range.key, range.range_end.as_ref());
        let view = RangeView {
            keys_only: range.keys_only,
            count_only: range.count_only,
        };
        if args.print_value_only && !self.global.hex && !std::io::stdout().is_terminal() {
            print(output::raw_values(&answer))?;
        } else if args.print_value_only {
            print(output::readable_values(&answer, notation))?;
        } else {
            let forms = Forms::new(|| json::range(&answer), || output::range(&answer, view, notation))
                .fields(|| fields::range(&answer))
                .protobuf(&answer);
            self.show(if range.count_only {
                forms
            } else {
                forms.table(|| output::kv_table(&answer.kvs))
            })?;
        }
        if range.is_single_key() && answer.count == 0 {
            let what = format!("key {:?} not found", text::key(&range.key));
            return Err(Failure::new(
                Exit::NotFound,
                what,
                "add --prefix --keys-only to list all keys that begin with it",
            ));
        }
        Ok(Exit::Ok)
    }

    pub(super) async fn put(&self, args: &PutArgs, ttl_s: Option<i64>) -> Outcome {
        let value = match &args.value {
            Some(value) => value.clone(),
            None if args.ignore_value => Bytes::new(),
            None => read_stdin()?,
        };
        let answer = match ttl_s {
            Some(ttl_s) => self
                .client
                .put_with_ttl(args.request(value), ttl_s)
                .await
                .map(|(answer, _)| answer),
            None => self.client.put(args.request(value)).await,
        };
        let answer = self
            .with_lease_hint(args.lease, answer.map_err(Failure::from))
            .await?;
        let forms = Forms::new(
            || json::put(&answer),
            || output::put(&answer, self.global.notation()),
        )
        .fields(|| fields::put(&answer))
        .protobuf(&answer);
        self.show(if args.prev_kv {
            forms.table(|| output::kv_table(answer.prev_kv.as_slice()))
        } else {
            forms
        })
    }

    pub(super) async fn del(&self, args: &DelArgs, is_range_meant: bool) -> Outcome {
        if args.has_range_end() && !is_range_meant {
            warn_of_range(&self.client, &args.request()).await;
        }
        let answer = self.client.delete_range(args.request()).await?;
        let forms = Forms::new(
            || json::del(&answer),
            || output::del(&answer, self.global.notation()),
        )
        .fields(|| fields::del(&answer))
        .protobuf(&answer);
        let shown = self.show(if args.prev_kv {
            forms.table(|| output::kv_table(&answer.prev_kvs))
        } else {
            forms
        });
        if let Some(header) = &answer.header
            && answer.deleted > 0
            && std::io::stderr().is_terminal()
        {
            errln!(
                "if the store is Quorate, undo this with (same endpoints and user): {NODE_PROGRAM} undo {}",
                header.revision
            );
        }
        shown
    }

    pub(super) async fn txn(&self, args: TxnArgs) -> Outcome {
        // Standard output is reserved for the response.
        let mut stderr = std::io::stderr();
        let is_asked = args.interactive || std::io::stdin().is_terminal();
        let prompt = is_asked.then_some(&mut stderr as &mut dyn Write);
        let failed = |why: String| Failure::usage(format!("transaction: {why}"), "see: txn --help");
        let mut lines = lines::of_stdin().map_err(|error| failed(error.to_string()))?;
        let script = script::read(&mut *lines, prompt).map_err(|error| failed(error.to_string()))?;
        warn_of_ranges(&script.implicit_ranges).await;
        let needs = Needs::of(&Request::RequestTxn(script.request.clone()));
        let answer = match self.client.txn(script.request).await.map_err(Failure::from) {
            Err(denied) if denied.is_denied() => {
                let hint = Box::pin(needs.hint(self.config.clone())).await;
                return Err(Failure::new(denied.exit, denied.what, hint));
            }
            answer => answer?,
        };
        let views = if answer.succeeded {
            &script.success_views
        } else {
            &script.failure_views
        };
        self.show(
            Forms::new(
                || json::txn(&answer),
                || output::txn(&answer, views, self.global.notation()),
            )
            .fields(|| fields::txn(&answer))
            .protobuf(&answer),
        )?;
        Ok(if answer.succeeded {
            Exit::Ok
        } else {
            Exit::CompareFailed
        })
    }

    pub(super) async fn compact(&self, revision: i64, physical: bool) -> Outcome {
        let request = CompactionRequest { revision, physical };
        let answer = self.client.compact(request).await?;
        self.show(Forms::new(
            || json::bare(answer.header.as_ref()),
            || format!("compacted revision {revision}\n"),
        ))
    }
}

/// The failure of a read, with a hint about flags of `get` that can help.
fn unread(error: Error, consistency: Consistency) -> Failure {
    let mut failure = Failure::from(error.clone());
    let flags = match &error {
        _ if failure.is_of_quorum() && consistency == Consistency::Linearizable => {
            "; --consistency s needs no quorum"
        }
        Error::Rejected { message, .. } if message.contains("required revision") => {
            "; omit --rev to read the current revision"
        }
        Error::Rejected { message, .. } if message.contains("decoded message length") => {
            "; raise --max-recv-bytes, or read fewer keys with --limit"
        }
        _ => "",
    };
    failure.hint.push_str(flags);
    failure
}

/// Reads a value: all bytes of standard input, unchanged.
fn read_stdin() -> Result<Bytes, Failure> {
    if SharedStdin::has_commands() {
        return Err(Failure::usage(
            "put needs a value in a repl script; otherwise it would read all remaining lines as the value",
            "pass the value as an argument, in quotes if it begins with #",
        ));
    }
    let value = kv_input::read_from(std::io::stdin().lock(), INPUT_BYTES_MAX);
    value.map(Bytes::from).map_err(|error| {
        Failure::usage(
            format!("the value on standard input: {error}"),
            "pass the value as an argument, or redirect a file with < FILE",
        )
    })
}
