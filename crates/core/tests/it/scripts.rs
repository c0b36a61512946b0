//! Runs the transcripts in `tests/scripts`: requests, followed by the expected responses.
//!
//! All transcripts except `sweep` and `lease_clock` were replayed against etcd 3.5.1, which
//! returned the same responses. After an intended change, review the diff of
//! `UPDATE_GOLDENFILES=1 cargo test -p kv-core --test it`.
//!
//! Requests: `put KEY VALUE`, `delete KEY [END]`, `range KEY [END]`, `compact REVISION`, each with
//! options as `name=value`; `grant LEASE [TTL]`, `revoke LEASE`; `txn`, then
//! `if KEY ATTRIBUTE is VALUE`, `then`, operations, `else`, operations, `end`. Transactions can be
//! nested. Responses start with the revision of their header.
//!
//! These requests were not replayed against etcd: `sweep KEYS` (one slice), `restart`, `records`
//! (lists the content of the store), `now MS` (sets the timestamp of later commands),
//! `renew LEASES`, `expire LEASES`, and `leases`.

use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::ArgumentConsumer;
use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, LeaseExpire,
    LeaseGrant, LeaseRenew, LeaseRevoke, Limits, Op, Outcome, Put, Range, RangeResult, Record,
    Response, SortOrder, SortTarget, State, Txn,
};

use crate::memory_store::MemoryStore;

type ScriptResult<T> = Result<T, Box<dyn Error>>;

const DEFAULT_TTL_S: i64 = 60;
const NO_INDENT: &str = "";

#[test]
fn responses_match_the_transcripts() -> std::io::Result<()> {
    let mut scripts: Vec<_> =
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"))?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<_, _>>()?;
    scripts.sort();
    assert!(!scripts.is_empty(), "there are no scripts");

    for script in scripts {
        println!("{}", script.display());
        goldenscript::run(&mut ScriptRunner::default(), script)?;
    }
    Ok(())
}

/// Runs a script on a state machine.
#[derive(Default)]
struct ScriptRunner {
    state: State,
    store: MemoryStore,
    sweep_cursor: Option<Bytes>,
    /// The timestamp of commands that have one.
    now_ms: u64,
    /// Transactions without their `end` yet, the outermost first.
    open_txns: Vec<OpenTxn>,
}

/// A transaction without its `end` yet, and the list to which the next operation belongs.
#[derive(Default)]
struct OpenTxn {
    txn: Txn,
    in_else_branch: bool,
}

impl goldenscript::Runner for ScriptRunner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _context: &goldenscript::Context,
    ) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let output = self.run_command(&command.name, &mut args)?;
        args.reject_next()?;
        Ok(output)
    }
}

impl ScriptRunner {
    fn run_command(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        match name {
            "put" => self.run_op(Op::Put(parse_put(args)?)),
            "delete" => self.run_op(Op::DeleteRange(parse_delete(args)?)),
            "range" => self.run_op(Op::Range(parse_range(args)?)),
            "compact" => self.apply(&Command::Compact(Compact {
                revision: required_arg(args)?.parse()?,
            })),
            "txn" | "if" | "then" | "else" | "end" => self.run_txn_command(name, args),
            "grant" | "revoke" | "renew" | "expire" | "now" | "leases" => {
                self.run_lease_command(name, args)
            }
            "sweep" => self.sweep(required_arg(args)?.parse()?),
            "restart" => {
                // `restore` rebuilds the state from the store, and takes only the current and the
                // compacted revision from its argument.
                self.state = self.store.restore(&self.state);
                self.sweep_cursor = None;
                Ok(String::new())
            }
            "records" => self.format_records(),
            _ => Err(format!("there is no command {name}").into()),
        }
    }

    /// Runs an operation, or adds it to the transaction that is open.
    fn run_op(&mut self, op: Op) -> ScriptResult<String> {
        if let Some(OpenTxn {
            txn,
            in_else_branch,
        }) = self.open_txns.last_mut()
        {
            let branch = if *in_else_branch {
                &mut txn.failure
            } else {
                &mut txn.success
            };
            branch.push(op);
            return Ok(String::new());
        }

        match op {
            Op::Put(put) => self.apply(&Command::Put(put)),
            Op::DeleteRange(delete) => self.apply(&Command::DeleteRange(delete)),
            Op::Txn(txn) => self.apply(&Command::Txn(txn)),
            Op::Range(range) => match range.validate().and_then(|()| self.state.plan(&range)) {
                Err(error) => Ok(format!("error: {error}\n")),
                Ok(plan) => {
                    let revision = plan.header_revision;
                    let result = plan
                        .finish(&self.store)
                        .map_err(|read_error| format!("{read_error:?}"))?;
                    Ok(format_response(
                        revision,
                        &Response::Range(result),
                        NO_INDENT,
                    ))
                }
            },
        }
    }

    fn apply(&mut self, command: &Command) -> ScriptResult<String> {
        if let Err(error) = command.validate(&Limits::default()) {
            return Ok(format!("error: {error}\n"));
        }

        let Outcome { revision, result } = self.store.apply(&mut self.state, command);
        Ok(match result {
            Ok(response) => format_response(revision, &response, NO_INDENT),
            Err(error) => format!("error: {error}\n"),
        })
    }

    fn run_txn_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        if name == "txn" {
            self.open_txns.push(OpenTxn::default());
            return Ok(String::new());
        }

        let open = self.open_txns.last_mut().ok_or("there is no txn")?;
        match name {
            "if" => open.txn.compare.push(parse_compare(args)?),
            "then" => open.in_else_branch = false,
            "else" => open.in_else_branch = true,
            // `end` closes the innermost transaction.
            _ => {
                let txn = self.open_txns.pop().ok_or("there is no txn")?.txn;
                return self.run_op(Op::Txn(txn));
            }
        }
        Ok(String::new())
    }

    fn sweep(&mut self, max_keys: usize) -> ScriptResult<String> {
        let swept = self.state.sweep(self.sweep_cursor.take(), max_keys);
        self.store.delete_swept(&swept);

        let mut text = String::new();
        for at in swept.dropped {
            writeln!(text, "dropped {}.{}", at.main, at.sub)?;
        }
        if let Some(next) = &swept.next {
            writeln!(text, "next {}", next.escape_ascii())?;
        }

        self.sweep_cursor = swept.next;
        Ok(text)
    }

    fn run_lease_command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        let now_ms = self.now_ms;
        let command = match name {
            "now" => {
                self.now_ms = required_arg(args)?.parse()?;
                return Ok(String::new());
            }
            "leases" => return self.format_leases(),
            "grant" => {
                let id = required_arg(args)?.parse()?;
                let ttl_s = args
                    .next_pos()
                    .map_or(Ok(DEFAULT_TTL_S), |ttl| ttl.parse())?;
                Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms })
            }
            "revoke" => Command::LeaseRevoke(LeaseRevoke {
                id: required_arg(args)?.parse()?,
            }),
            "renew" => Command::LeaseRenew(LeaseRenew {
                ids: parse_lease_ids(args)?,
                now_ms,
            }),
            // The only remaining command is `expire`.
            _ => Command::LeaseExpire(LeaseExpire {
                ids: parse_lease_ids(args)?,
                now_ms,
            }),
        };
        self.apply(&command)
    }

    fn format_leases(&self) -> ScriptResult<String> {
        let mut text = format!("clock {}\n", self.state.clock_ms());
        for id in self.state.leases() {
            let lease = self.state.lease(id).ok_or("it is listed")?;
            write!(
                text,
                "{id} ttl={} ends {}",
                lease.ttl_s, lease.expires_at_ms
            )?;
            for key in self.state.lease_keys(id) {
                write!(text, " {}", key.escape_ascii())?;
            }
            text.push('\n');
        }
        Ok(text)
    }

    fn format_records(&self) -> ScriptResult<String> {
        let mut text = String::new();
        for (at, record) in &self.store.records {
            let is_retained = self.state.kept(*at, record.key());
            let sweep_note = if is_retained { "" } else { " (to be swept)" };
            match record {
                Record::Put(kv) => writeln!(
                    text,
                    "{}.{} put {}{sweep_note}",
                    at.main,
                    at.sub,
                    format_pair(kv)
                )?,
                Record::Delete { key } => {
                    writeln!(
                        text,
                        "{}.{} delete {}{sweep_note}",
                        at.main,
                        at.sub,
                        key.escape_ascii()
                    )?;
                }
            }
        }

        writeln!(
            text,
            "{} keys, {} bytes",
            self.state.keys(),
            self.state.live_bytes()
        )?;
        Ok(text)
    }
}

fn required_arg<'a>(args: &mut ArgumentConsumer<'a>) -> ScriptResult<&'a str> {
    args.next_pos()
        .ok_or_else(|| "an argument is missing".into())
}

fn parse_lease_ids(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Vec<i64>> {
    let mut ids = Vec::new();
    while let Some(id) = args.next_pos() {
        ids.push(id.parse()?);
    }
    Ok(ids)
}

/// Converts text of a script to bytes. Characters are Latin-1, so that every byte can be written.
fn parse_bytes(text: &str) -> ScriptResult<Bytes> {
    Ok(text
        .chars()
        .map(|char| u8::try_from(u32::from(char)))
        .collect::<Result<Vec<u8>, _>>()?
        .into())
}

fn parse_optional_bytes(text: Option<&str>) -> ScriptResult<Bytes> {
    text.map_or(Ok(Bytes::new()), parse_bytes)
}

fn number_option(args: &mut ArgumentConsumer<'_>, name: &str) -> ScriptResult<i64> {
    Ok(args.take_key(name).map_or(Ok(0), str::parse)?)
}

fn bool_option(args: &mut ArgumentConsumer<'_>, name: &str) -> ScriptResult<bool> {
    Ok(args.take_key(name).map_or(Ok(false), str::parse)?)
}

fn parse_put(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Put> {
    Ok(Put {
        key: parse_bytes(required_arg(args)?)?,
        value: parse_optional_bytes(args.next_pos())?,
        lease: number_option(args, "lease")?,
        prev_kv: bool_option(args, "prev_kv")?,
        ignore_value: bool_option(args, "ignore_value")?,
        ignore_lease: bool_option(args, "ignore_lease")?,
    })
}

fn parse_delete(args: &mut ArgumentConsumer<'_>) -> ScriptResult<DeleteRange> {
    Ok(DeleteRange {
        key: parse_bytes(required_arg(args)?)?,
        range_end: parse_optional_bytes(args.next_pos())?,
        prev_kv: bool_option(args, "prev_kv")?,
    })
}

fn parse_range(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Range> {
    // The position of each word is its number in etcd's enum. The first one is the default.
    let orders = ["none", "ascend", "descend"];
    let targets = ["key", "version", "create", "mod", "value"];
    let mut choice_option = |name: &str, choices: &[&str]| -> ScriptResult<i32> {
        let Some(word) = args.take_key(name) else {
            return Ok(0);
        };
        let number = choices
            .iter()
            .position(|choice| *choice == word)
            .ok_or("there is no such choice")?;
        Ok(i32::try_from(number)?)
    };
    let sort_order = choice_option("order", &orders)?;
    let sort_target = choice_option("by", &targets)?;

    Ok(Range {
        key: parse_bytes(required_arg(args)?)?,
        range_end: parse_optional_bytes(args.next_pos())?,
        limit: number_option(args, "limit")?,
        revision: number_option(args, "revision")?,
        sort_order: SortOrder::try_from(sort_order)?,
        sort_target: SortTarget::try_from(sort_target)?,
        keys_only: bool_option(args, "keys_only")?,
        count_only: bool_option(args, "count_only")?,
        min_mod_revision: number_option(args, "min_mod")?,
        max_mod_revision: number_option(args, "max_mod")?,
        min_create_revision: number_option(args, "min_create")?,
        max_create_revision: number_option(args, "max_create")?,
    })
}

fn parse_compare(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Compare> {
    let range_end = parse_optional_bytes(args.take_key("end"))?;
    let key = required_arg(args)?;
    let attribute = required_arg(args)?;
    let operator = required_arg(args)?;
    let operand = required_arg(args)?;

    let result = match operator {
        "eq" => CompareResult::Equal,
        "ne" => CompareResult::NotEqual,
        "gt" => CompareResult::Greater,
        "lt" => CompareResult::Less,
        _ => return Err(format!("there is no comparison {operator}").into()),
    };
    let target = match attribute {
        "version" => CompareTarget::Version(operand.parse()?),
        "create" => CompareTarget::Create(operand.parse()?),
        "mod" => CompareTarget::Mod(operand.parse()?),
        "lease" => CompareTarget::Lease(operand.parse()?),
        "value" => CompareTarget::Value(parse_bytes(operand)?),
        _ => return Err(format!("there is no attribute {attribute}").into()),
    };

    Ok(Compare {
        key: parse_bytes(key)?,
        range_end,
        result,
        target,
    })
}

fn format_pair(kv: &KeyValue) -> String {
    // Printed as it is written in a script: in quotes only if it contains special characters.
    let format_bytes = |bytes: &Bytes| {
        if bytes.iter().all(u8::is_ascii_graphic) {
            bytes.escape_ascii().to_string()
        } else {
            format!("\"{}\"", bytes.escape_ascii())
        }
    };

    let lease = if kv.lease == 0 {
        String::new()
    } else {
        format!(" lease={}", kv.lease)
    };
    let create = kv.create_revision;
    let modified = kv.mod_revision;
    let version = kv.version;
    format!(
        "{}={} create={create} mod={modified} version={version}{lease}",
        format_bytes(&kv.key),
        format_bytes(&kv.value)
    )
}

/// A response and its contents, one per line.
fn format_response(revision: i64, response: &Response, indent: &str) -> String {
    let mut text = format!("{indent}@{revision} ");
    let inner_indent = format!("{indent}  ");
    let format_pairs = |kvs: &[KeyValue]| {
        kvs.iter()
            .map(|kv| format!("{inner_indent}{}\n", format_pair(kv)))
            .collect::<String>()
    };

    match response {
        Response::Put { prev_kv } => {
            text += "put\n";
            text += &format_pairs(prev_kv.as_slice());
        }
        Response::DeleteRange { deleted, prev_kvs } => {
            text += &format!("deleted={deleted}\n");
            text += &format_pairs(prev_kvs);
        }
        Response::Range(RangeResult { kvs, more, count }) => {
            text += &format!("count={count}{}\n", if *more { " more" } else { "" });
            text += &format_pairs(kvs);
        }
        Response::Txn {
            succeeded,
            responses,
        } => {
            text += if *succeeded { "success\n" } else { "failure\n" };
            text.extend(
                responses.iter().map(|(revision, response)| {
                    format_response(*revision, response, &inner_indent)
                }),
            );
        }
        Response::Compact => text += "compacted\n",
        Response::Auth => text += "done\n",
        Response::LeaseGrant { id, ttl_s } => text += &format!("granted {id} ttl={ttl_s}\n"),
        Response::LeaseRevoke => text += "revoked\n",
        Response::LeaseRenew { ttls_s } => text += &format!("renewed ttls={ttls_s:?}\n"),
        Response::LeaseExpire { expired } => text += &format!("expired {expired:?}\n"),
        Response::Alarm { alarm } => text += &format!("{alarm:?}\n"),
        Response::Standby => text += "standby\n",
    }
    text
}
