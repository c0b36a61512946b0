//! The commands for keys: each sends a request and prints the response in the selected format.

use std::io::{IsTerminal, Write};

use kv_process::errln;
use kv_proto::etcdserverpb::{
    CompactionRequest, RangeResponse, ResponseHeader, request_op::Request,
};
use kv_proto::internals::ErrorCode;

use super::{
    all_keys::{self, deletes_all_keys, is_all_keys},
    caller::Caller,
    exit::{Exit, Failure, rejection_code},
    fields,
    forms::Forms,
    global::{Global, WriteOut},
    json,
    key_args::{Consistency, DelArgs, GetArgs, GetExtra, RangeArgs, TxnArgs},
    lines,
    output::{self, RangeView, print},
    pasteable::Pasteable,
    range_warning::{count_keys, note_range, pause, warn_of_range, warn_of_ranges},
    rights::Needs,
    script, text,
    undo_hint::offer_undo,
};
use kv_client::{
    Client, Config, Error,
    internals::{ZERO_KEY, range_streamed},
};

/// The exit code of a command, or why it failed.
pub(super) type Outcome = Result<Exit, Failure>;

/// A client and its output format.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) config: Config,
    pub(super) global: Global,
    pub(super) endpoints: Vec<String>,
    pub(super) write_out: Option<WriteOut>,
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
    pub(super) fn pasteable(&self) -> Pasteable {
        Pasteable::new(&self.global, self.caller)
    }

    pub(super) async fn offer_undo(
        &self,
        header: Option<&ResponseHeader>,
        key: &[u8],
        range_end: &[u8],
    ) {
        offer_undo(&self.client, &self.pasteable(), header, (key, range_end)).await;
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

    pub(super) async fn read(
        &self,
        range: &RangeArgs,
        extra: GetExtra,
    ) -> Result<RangeResponse, Failure> {
        let request = extra.revisions.filter(range.request());
        let request = request.map_err(|why| Failure::usage(why, "swap them, or omit one"))?;
        let answer = if extra.stream {
            range_streamed(&self.client, request).await
        } else {
            self.client.range(request).await
        };
        let mut answer = answer.map_err(|error| unread(error, range.consistency))?;
        for kv in answer.kvs.iter_mut().filter(|_| extra.decode) {
            if let Some(lines) = kv_values::internals::render_kubernetes_object(&kv.value) {
                kv.value = lines.trim_end().to_owned().into();
            }
        }
        Ok(answer)
    }

    /// Rejects output formats that cannot show a bare value.
    fn check_value_form(&self, args: &GetArgs, extra: GetExtra) -> Result<(), Failure> {
        let is_simple = matches!(self.write_out, None | Some(WriteOut::Simple));
        let what = if args.print_value_only && !is_simple {
            "--print-value-only works only with -w simple"
        } else if extra.raw && (!is_simple || self.global.hex) {
            "--raw works only with -w simple, and without --hex"
        } else {
            return Ok(());
        };
        Err(Failure::usage(what, "omit one of them"))
    }

    pub(super) async fn get(&self, args: &GetArgs, extra: GetExtra) -> Outcome {
        let range = &args.range;
        let notation = self.global.notation();
        self.check_value_form(args, extra)?;

        let answer = self.read(range, extra).await?;
        note_range(&range.key, range.range_end.as_ref());
        let view = RangeView {
            keys_only: range.keys_only,
            count_only: range.count_only,
        };
        // A terminal would act on the control characters in a value.
        let is_exact = !self.global.hex && !std::io::stdout().is_terminal();
        if extra.raw && is_exact {
            answer.kvs.iter().try_for_each(|kv| print(&kv.value))?;
        } else if args.print_value_only && is_exact {
            print(output::raw_values(&answer))?;
        } else if args.print_value_only || extra.raw {
            print(output::readable_values(&answer, notation))?;
        } else {
            let forms = Forms::new(
                || json::range(&answer),
                || output::range(&answer, view, notation),
            )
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

    pub(super) async fn del(
        &self,
        args: &DelArgs,
        is_range_meant: bool,
        is_confirmed: bool,
    ) -> Outcome {
        let request = args.request();
        let warns_of_all =
            is_all_keys(&request.key, &request.range_end) && self.caller != Caller::Etcdctl;
        let warns_of_range = args.has_range_end() && !is_range_meant;
        if warns_of_all {
            let keys = count_keys(&self.client, &request).await;
            all_keys::warn_of_deletion(keys);
            if !is_confirmed {
                pause().await;
            }
        } else if warns_of_range {
            warn_of_range(&self.client, &request, is_confirmed).await;
        }

        let answer = self.client.delete_range(request.clone()).await?;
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

        let may_be_accident = warns_of_all || (warns_of_range && self.caller != Caller::Etcdctl);
        if answer.deleted > 0 && (may_be_accident || std::io::stderr().is_terminal()) {
            self.offer_undo(answer.header.as_ref(), &request.key, &request.range_end)
                .await;
        }
        shown
    }

    fn read_txn(&self, args: TxnArgs) -> Result<script::Script, Failure> {
        // Standard output is reserved for the response.
        let mut stderr = std::io::stderr();
        let is_asked = args.interactive || std::io::stdin().is_terminal();
        let prompt = is_asked.then_some(&mut stderr as &mut dyn Write);
        let failed = |why: String| Failure::usage(format!("transaction: {why}"), "see: txn --help");
        let mut lines = lines::of_stdin().map_err(|error| failed(error.to_string()))?;
        let script =
            script::read(&mut *lines, prompt).map_err(|error| failed(error.to_string()))?;

        if script.is_input_empty {
            if self.caller == Caller::Etcdctl {
                return Err(failed("standard input is empty".to_owned()));
            }
            errln!("warning: standard input is empty, so the transaction does nothing");
        }
        Ok(script)
    }

    pub(super) async fn txn(&self, args: TxnArgs) -> Outcome {
        let script = self.read_txn(args)?;

        warn_of_ranges(&script.implicit_ranges).await;
        let may_delete_all =
            deletes_all_keys(&script.request.success) || deletes_all_keys(&script.request.failure);
        let warns_of_all = may_delete_all && self.caller != Caller::Etcdctl;
        if warns_of_all {
            all_keys::warn_of_deletion(None);
            pause().await;
        }

        let needs = Needs::of(&Request::RequestTxn(script.request.clone()));
        let answer = match self.client.txn(script.request).await.map_err(Failure::from) {
            Err(denied) if denied.is_denied() => {
                let hint = Box::pin(needs.hint(self.config.clone())).await;
                return Err(Failure::new(denied.exit, denied.what, hint));
            }
            answer => answer?,
        };
        if warns_of_all && all_keys::has_deleted(&answer) {
            self.offer_undo(answer.header.as_ref(), ZERO_KEY, ZERO_KEY)
                .await;
        }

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
        _ if matches!(
            rejection_code(&error),
            Some(ErrorCode::Compacted | ErrorCode::FutureRevision)
        ) =>
        {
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
