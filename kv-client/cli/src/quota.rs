//! `quota`: limits on the bytes and keys under a prefix.

mod size;

use clap::{ArgGroup, Subcommand};
use kv_client::internals::{list_quotas, remove_quota, set_quota};
use kv_process::{
    errln,
    plain::{escape_controls, escape_json_controls},
};
use kv_proto::internals::quotas::{QuotaEntry, QuotaLimits};
use serde_json::{Value, json};

use super::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    output::{new_table, print},
    text::format_binary_size,
    values::parse_non_negative,
};

/// The subcommands of `quota`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Add a quota, or change its limits
    #[command(after_help = SET_HELP)]
    #[command(group = ArgGroup::new("limits").required(true).multiple(true))]
    Set {
        /// The prefix of the keys, such as jobs/
        prefix: String,
        /// Maximum size including history, such as 100MiB or 1.5GB; none removes the limit
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_size)]
        bytes: Option<Limit>,
        /// Maximum number of keys; none removes the limit
        #[arg(long, group = "limits", value_name = "COUNT", value_parser = parse_count)]
        keys: Option<Limit>,
    },
    /// List the quotas of the prefixes that you can read, with their usage
    List,
    /// Remove a quota; its keys remain
    Remove {
        /// The prefix of the quota
        prefix: String,
    },
}

const SET_HELP: &str = "\
A limit that you omit stays as it is, and a limit of 0 allows nothing. Lowering a limit deletes no keys. \
Overwritten and deleted values count until the cluster's history is compacted. Quotas cannot be \
nested. Their prefixes and usage appear in /metrics, which needs no login.";

const NO_LIMIT: &str = "none";

/// The value of `--bytes` or `--keys`; `None` for no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit(Option<u64>);

fn parse_size(text: &str) -> Result<Limit, String> {
    parse_limit(text, size::parse)
}

fn parse_count(text: &str) -> Result<Limit, String> {
    parse_limit(text, |text| parse_non_negative(text).map(i64::unsigned_abs))
}

fn parse_limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text.eq_ignore_ascii_case(NO_LIMIT) {
        return Ok(Limit(None));
    }
    parse(text).map(|max| Limit(Some(max)))
}

impl Session {
    pub(super) async fn run_quota_command(&self, command: &QuotaCommand) -> CommandResult {
        match command {
            QuotaCommand::Set {
                prefix,
                bytes,
                keys,
            } => {
                let limits = self.complete_limits(prefix, *bytes, *keys).await?;
                let quota = set_quota(&self.client, prefix, limits).await?;
                warn_if_full(&quota);
                self.show_quotas(&json!(quota), &[quota])
            }
            QuotaCommand::List => {
                let list = list_quotas(&self.client).await?;
                if !list.enforced && !list.quotas.is_empty() {
                    errln!("warning: quotas are not enforced until all members are upgraded");
                }
                self.show_quotas(&json!(list), &list.quotas)
            }
            QuotaCommand::Remove { prefix } => {
                remove_quota(&self.client, prefix).await?;
                print(match self.write_out {
                    Some(WriteOut::Json) => format_json(&json!({"prefix": prefix})),
                    _ => format!("Quota of {} removed\n", escape_controls(prefix)),
                })?;
                Ok(Exit::Ok)
            }
        }
    }

    /// Replaces an omitted limit with the current one. Nodes before 0.2.0 would remove it.
    async fn complete_limits(
        &self,
        prefix: &str,
        bytes: Option<Limit>,
        keys: Option<Limit>,
    ) -> Result<QuotaLimits, Failure> {
        let quotas = match (bytes, keys) {
            (Some(_), Some(_)) => Vec::new(),
            _ => list_quotas(&self.client).await?.quotas,
        };
        let current = quotas.iter().find(|quota| quota.prefix == prefix);

        let limits = QuotaLimits {
            bytes_max: bytes.map_or_else(|| current?.bytes_max, |limit| limit.0),
            keys_max: keys.map_or_else(|| current?.keys_max, |limit| limit.0),
        };
        if limits.bytes_max.is_none() && limits.keys_max.is_none() {
            return Err(Failure::usage(
                "the quota would have no limit",
                "nothing was changed; to remove the quota, use `quota remove`",
            ));
        }
        Ok(limits)
    }

    fn show_quotas(&self, json: &Value, quotas: &[QuotaEntry]) -> CommandResult {
        print(match self.write_out.unwrap_or(WriteOut::Table) {
            WriteOut::Json => format_json(json),
            WriteOut::Table => format_table(quotas),
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => format_lines(quotas),
        })?;
        Ok(Exit::Ok)
    }
}

fn warn_if_full(quota: &QuotaEntry) {
    if quota.bytes_max.is_some_and(|max| quota.bytes >= max) {
        errln!(
            "warning: the prefix already uses {} with its history, so all puts are rejected",
            format_binary_size(quota.bytes)
        );
    } else if quota.keys_max.is_some_and(|max| quota.keys >= max) {
        errln!("warning: the prefix has already reached its key limit, so new keys are rejected");
    }
}

fn format_json(json: &Value) -> String {
    escape_json_controls(&json.to_string()) + "\n"
}

fn format_table(quotas: &[QuotaEntry]) -> String {
    let mut table = new_table(["PREFIX", "SIZE", "MAX SIZE", "KEYS", "MAX KEYS", "REJECTED"]);
    for quota in quotas {
        table.add_row(quota_cells(quota, format_binary_size));
    }
    format!("{table}\n")
}

/// One line per quota, with exact sizes, for scripts.
fn format_lines(quotas: &[QuotaEntry]) -> String {
    quotas
        .iter()
        .map(|quota| quota_cells(quota, |bytes| bytes.to_string()).join(", ") + "\n")
        .collect()
}

fn quota_cells(quota: &QuotaEntry, format_size: fn(u64) -> String) -> [String; 6] {
    [
        escape_controls(&quota.prefix),
        format_size(quota.bytes),
        quota.bytes_max.map_or(NO_LIMIT.to_owned(), format_size),
        quota.keys.to_string(),
        quota
            .keys_max
            .map_or(NO_LIMIT.to_owned(), |max| max.to_string()),
        quota.rejected_writes.to_string(),
    ]
}
