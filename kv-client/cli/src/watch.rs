//! `watch`: prints changes to keys as they happen, or runs a command for each.

mod interactive;

use std::ffi::OsString;

use bytes::Bytes;
use kv_process::errln;
use kv_proto::etcdserverpb::watch_create_request::FilterType;
use kv_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};
use tokio::sync::watch;

use super::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    fields,
    formats::OutputFormats,
    global::WriteOut,
    json,
    output::{new_table, print, push_kv},
    program::Program,
    ranges::key_bounds,
    scope::print_range_note,
    text,
    values::{bytes_parser, parse_non_negative, range_end_parser},
};
use kv_client::{Error, WatchItem};

pub(super) const WATCH_HELP: &str = "\
Runs until interrupted. If the connection breaks, the watch resumes on another one of the --endpoints, without missing \
or repeating an event, and reports this on standard error.

  kv-client watch app/ --prefix                 print each change
  kv-client watch app/ --prefix -- ./changed    run a command for each change, one after the other

The command receives the change in ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE; \
as with etcdctl, the last three are quoted. If the command fails, that is reported and the watch continues. If a \
key or value does not fit in a variable (128 KiB on Linux), the watch ends and names its revision.";

/// Arguments of `watch`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// The key, or the first key of a range
    #[arg(value_parser = bytes_parser(), env = "ETCDCTL_WATCH_KEY", required_unless_present = "interactive")]
    pub key: Option<Bytes>,
    /// The end of the range (exclusive)
    #[arg(value_parser = range_end_parser(), env = "ETCDCTL_WATCH_RANGE_END", conflicts_with_all = ["prefix", "from_key"])]
    pub range_end: Option<Bytes>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    pub from_key: bool,
    /// Start with the changes at this revision; 0 for changes from now on
    #[arg(long, default_value_t = 0, value_parser = parse_non_negative)]
    pub rev: i64,
    /// Also print the previous value
    #[arg(long)]
    pub prev_kv: bool,
    /// Omit puts
    #[arg(long, conflicts_with = "no_delete")]
    pub no_put: bool,
    /// Omit deletions
    #[arg(long)]
    pub no_delete: bool,
    /// Periodically report the revision up to which all changes have been received
    #[arg(long)]
    pub progress_notify: bool,
    /// Read watches from standard input: each line is `watch` with its flags and keys, or
    /// `progress`
    #[arg(short, long)]
    pub interactive: bool,
    /// Shell command line to run for each change
    #[arg(long, value_name = "COMMAND", conflicts_with = "command")]
    pub exec: Option<OsString>,
    /// Command to run for each change, with its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

impl WatchArgs {
    fn request(&self) -> WatchCreateRequest {
        let key = self.key.clone().unwrap_or_default();
        let (key, range_end) =
            key_bounds(&key, self.range_end.as_ref(), self.prefix, self.from_key);

        let mut filters = Vec::new();
        if self.no_put {
            filters.push(FilterType::Noput.into());
        }
        if self.no_delete {
            filters.push(FilterType::Nodelete.into());
        }

        WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            filters,
            prev_kv: self.prev_kv,
            ..Default::default()
        }
    }

    fn program(&self) -> Option<Program> {
        match &self.exec {
            Some(line) => Some(Program::from_shell_line(line)),
            None => Program::from_words(&self.command),
        }
    }
}

impl Session {
    pub(super) async fn watch(&self, args: &WatchArgs) -> CommandResult {
        if args.interactive {
            Box::pin(self.watch_interactively()).await
        } else {
            // Only an interactive watch requests progress, so nothing is ever sent here.
            let (_sender, progress_requests) = watch::channel(());
            self.run_watch(args, progress_requests).await
        }
    }

    /// Runs one watch, and requests its progress whenever `progress_requests` changes.
    async fn run_watch(
        &self,
        args: &WatchArgs,
        mut progress_requests: watch::Receiver<()>,
    ) -> CommandResult {
        // In a terminal, point out that two arguments select a range, in case they were meant as
        // one key with a space.
        print_range_note(
            args.key.as_deref().unwrap_or_default(),
            args.range_end.as_ref(),
        );
        let program = args.program();
        let mut watch = self.client.watch(args.request()).await?;

        loop {
            let item = tokio::select! {
                item = watch.next() => item,
                // Stop when the output is closed, unless the watch runs a program for its events:
                // the program has effects even if the output has no reader.
                () = kv_process::output::closed(), if program.is_none() => return Ok(Exit::Ok),
                Ok(()) = progress_requests.changed() => {
                    watch.request_progress();
                    continue;
                }
            };

            match item {
                Some(Ok(WatchItem::Events { events, .. })) => match &program {
                    Some(program) => run_for_each_event(program, &events).await?,
                    None => self.print_watch_events(watch.header(), events)?,
                },
                Some(Ok(WatchItem::Progress { .. })) => {
                    self.print_watch_progress(watch.header())?
                }
                Some(Ok(WatchItem::Interrupted { reason })) => {
                    errln!(
                        "watch interrupted: {}; resuming as soon as a server is available",
                        kv_process::plain::EscapeControls(reason)
                    );
                }
                Some(Ok(WatchItem::Resumed { revision, endpoint })) => {
                    errln!("watch resumed at {endpoint} from revision {revision}");
                }
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(self.watch_failure(watch.header(), error)?),
                None => return Err(Failure::usage("the watch has ended", "watch again")),
            }
        }
    }

    fn print_watch_events(
        &self,
        header: ResponseHeader,
        events: Vec<Event>,
    ) -> Result<(), Failure> {
        let response = WatchResponse {
            header: Some(header),
            events,
            ..Default::default()
        };

        // The notation is text, or hexadecimal with `--hex`.
        let lines = || {
            response
                .events
                .iter()
                .map(|event| event_lines(event, self.global.notation()))
                .collect()
        };
        let formats = output_formats(&response, lines).table(|| events_table(&response.events));
        self.show(formats).map(drop)
    }

    fn print_watch_progress(&self, header: ResponseHeader) -> Result<(), Failure> {
        let response = WatchResponse {
            header: Some(header),
            ..Default::default()
        };
        let line = || format!("progress notify: {}\n", header.revision);

        if self.write_out == Some(WriteOut::Fields) {
            // In this format, etcdctl prints both the line and the fields.
            print(line())?;
        }
        self.show(output_formats(&response, line)).map(drop)
    }

    /// The failure that ends a watch. If the history was compacted, the reason is also printed as a
    /// response, for scripts. `Err` if that cannot be printed.
    fn watch_failure(&self, header: ResponseHeader, error: Error) -> Result<Failure, Failure> {
        if let Error::Compacted { revision } = error {
            let response = WatchResponse {
                header: Some(header),
                compact_revision: revision,
                canceled: true,
                ..Default::default()
            };
            let no_simple_text = String::new;
            self.show(output_formats(&response, no_simple_text))?;
        }
        Ok(error.into())
    }
}

/// The output formats of a response. `simple_text` produces the default one.
fn output_formats<'a>(
    response: &'a WatchResponse,
    simple_text: impl FnOnce() -> String + 'a,
) -> OutputFormats<'a> {
    OutputFormats::new(|| json::watch(response), simple_text)
        .fields(|| fields::watch(response))
        .protobuf(response)
}

/// Runs the command for each event in turn, so that each run sees the effects of earlier ones.
async fn run_for_each_event(program: &Program, events: &[Event]) -> Result<(), Failure> {
    for event in events {
        let Some(kv) = &event.kv else { continue };
        let variables = [
            ("ETCD_WATCH_REVISION", kv.mod_revision.to_string()),
            (
                "ETCD_WATCH_EVENT_TYPE",
                text::quoted(event_type_name(event).as_bytes()),
            ),
            ("ETCD_WATCH_KEY", text::quoted(&kv.key)),
            ("ETCD_WATCH_VALUE", text::quoted(&kv.value)),
        ];
        let variables = variables.map(|(name, value)| (name, OsString::from(value)));

        let code = program.run(variables).await.map_err(|mut failure| {
            let key = text::format_key(&kv.key);
            let revision = kv.mod_revision;
            failure.message = format!(
                "the change of {key:.100} at revision {revision} was not handled: {}",
                failure.message
            );
            failure.hint += &format!(
                "; --rev {revision} starts with this revision again, and --rev {} after it",
                revision + 1
            );
            failure
        })?;

        if code != 0 {
            errln!(
                "the command ended with exit code {code} at revision {}",
                kv.mod_revision
            );
        }
    }
    Ok(())
}

fn event_type_name(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

fn event_lines(event: &Event, notation: text::Notation) -> String {
    let mut out = format!("{}\n", event_type_name(event));
    for kv in [&event.prev_kv, &event.kv].into_iter().flatten() {
        push_kv(&mut out, kv, notation);
    }
    out
}

fn events_table(events: &[Event]) -> String {
    let mut table = new_table(["EVENT", "KEY", "VALUE", "REVISION", "PREVIOUS VALUE"]);
    let value = |kv: &KeyValue| text::format_value(&kv.value).into_owned();
    for event in events {
        let Some(kv) = &event.kv else { continue };
        table.add_row([
            event_type_name(event).to_owned(),
            text::format_key(&kv.key).into_owned(),
            value(kv),
            kv.mod_revision.to_string(),
            event.prev_kv.as_ref().map(value).unwrap_or_default(),
        ]);
    }

    format!("{table}\n")
}
