//! `lease grant|revoke|timetolive|list|keep-alive|prune`.

pub(crate) mod prune;

use std::time::Duration;

use clap::Subcommand;
use kv_process::{errln, numbers, plain::EscapeControls};
use kv_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse,
    ResponseHeader,
};
use kv_proto::internals::ErrorCode;

use super::commands::{CommandResult, Session};
use super::exit::{Exit, Failure};
use super::fields::Fields;
use super::formats::OutputFormats;
use super::json::{self, Json};
use super::output::new_table;
use super::text;
use super::values::{parse_lease, parse_positive};
use kv_client::{Error, LeaseLoss};

/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Commands about leases.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Grant a lease
    Grant {
        /// Seconds until it expires unless it is renewed; the server may extend it
        #[arg(value_name = "TTL", value_parser = parse_positive)]
        ttl_s: i64,
        /// ID of the lease (hexadecimal); 0 to let the server choose
        #[arg(long, default_value = "0", value_parser = parse_lease)]
        id: i64,
    },
    /// Revoke a lease, and delete the keys attached to it
    Revoke {
        /// ID of the lease (hexadecimal)
        #[arg(value_parser = parse_lease)]
        id: i64,
    },
    /// Show the remaining time of a lease
    #[command(
        name = "timetolive",
        after_help = "Exit code 3 if the lease does not exist."
    )]
    TimeToLive {
        /// ID of the lease (hexadecimal)
        #[arg(value_parser = parse_lease)]
        id: i64,
        /// Also list the keys attached to it
        #[arg(long)]
        keys: bool,
    },
    /// List the leases
    List,
    /// Keep a lease alive until interrupted
    #[command(
        name = "keep-alive",
        after_help = "Keeps trying while the store does not respond, except with --once. Exit code 3 once the store says that \
                      the lease does not exist."
    )]
    KeepAlive {
        /// ID of the lease (hexadecimal)
        #[arg(value_parser = parse_lease)]
        id: i64,
        /// Renew it only once
        #[arg(long)]
        once: bool,
    },
    /// Revoke unused leases in bulk, after a preview
    #[command(after_help = PRUNE_HELP)]
    Prune(prune::LeasePruneArgs),
}

const PRUNE_HELP: &str = "\
Needs the root role. Unless you pass --idle-for, only leases whose renewal is overdue are selected. \
A lease is kept if it is renewed, or one of its keys is written, after the preview. \
A member does not know who granted the leases from before its last restart, so --granted-by can miss them.";

/// Puts the fields of the header next to the others, as etcdctl does in responses about leases.
fn json_with_header(
    header: Option<&ResponseHeader>,
    fields: impl IntoIterator<Item = (&'static str, Json)>,
) -> Json {
    let mut all_fields = json::header_fields(header);
    all_fields.extend(fields);
    Json::Object(all_fields)
}

/// A lease ID as etcdctl prints it: 16 hexadecimal digits, with leading zeros.
fn format_lease_id(id: i64) -> String {
    format!("{:016x}", id.cast_unsigned())
}

fn lease_not_found(id: i64) -> Failure {
    Failure::new(
        Exit::NotFound,
        format!("lease {} does not exist", format_lease_id(id)),
        "it may have expired; `lease list` shows those that exist",
    )
}

impl Session {
    pub(super) async fn run_lease_command(&self, command: &LeaseCommand) -> CommandResult {
        let (id, outcome) = match *command {
            LeaseCommand::Grant { ttl_s, id } => return self.lease_grant(ttl_s, id).await,
            LeaseCommand::List => return self.lease_list().await,
            LeaseCommand::Prune(ref args) => return self.lease_prune(args).await,
            LeaseCommand::Revoke { id } => (id, self.lease_revoke(id).await),
            LeaseCommand::TimeToLive { id, keys } => (id, self.lease_time_to_live(id, keys).await),
            LeaseCommand::KeepAlive { id, once } => (id, self.lease_keep_alive(id, once).await),
        };
        self.add_decimal_lease_id_hint(id, outcome).await
    }

    /// Lease IDs are hexadecimal on the command line, but decimal in JSON. If the lease was not
    /// found, and its digits are the decimal ID of an existing lease, the hint says so. The command
    /// is never run on that other lease.
    pub(super) async fn add_decimal_lease_id_hint<T>(
        &self,
        id: i64,
        mut outcome: Result<T, Failure>,
    ) -> Result<T, Failure> {
        let with_keys = false;
        // The TTL of a lease that does not exist is negative.
        if let Err(failure) = &mut outcome
            && (failure.exit == Exit::NotFound
                || failure.error_code() == Some(ErrorCode::LeaseNotFound))
            && let Some(decimal_id) =
                numbers::id_if_decimal(id.cast_unsigned()).map(u64::cast_signed)
            && let Ok(lease) = self.client.lease_time_to_live(decimal_id, with_keys).await
            && lease.ttl >= 0
        {
            failure.hint = format!(
                "IDs are hexadecimal here: the lease that is {decimal_id} in JSON is {}",
                format_lease_id(decimal_id)
            );
        }
        outcome
    }

    async fn lease_revoke(&self, id: i64) -> CommandResult {
        let response = self.client.lease_revoke(id).await?;
        let formats = OutputFormats::new(
            || json::header_only(response.header.as_ref()),
            || format!("lease {} revoked\n", format_lease_id(id)),
        );
        self.show(formats.fields(|| Fields::from_header(response.header.as_ref())))
    }

    async fn lease_grant(&self, ttl_s: i64, id: i64) -> CommandResult {
        let response = self.client.lease_grant(ttl_s, id).await?;

        let header = response.header.as_ref();
        self.show(
            OutputFormats::new(|| grant_json(&response), || grant_line(&response))
                .table(|| grant_table(&response))
                .fields(|| {
                    Fields::from_header(header)
                        .lease_id("ID", response.id)
                        .unquoted("TTL", response.ttl)
                })
                // For responses about leases, etcdctl's `-w protobuf` prints only the header.
                .protobuf_header_only(header),
        )
    }

    async fn lease_time_to_live(&self, id: i64, with_keys: bool) -> CommandResult {
        let response = self.client.lease_time_to_live(id, with_keys).await?;

        self.show(
            OutputFormats::new(
                || ttl_json(&response),
                || ttl_line(id, &response, with_keys),
            )
            .table(|| ttl_table(id, &response))
            .fields(|| ttl_fields(&response))
            .protobuf_header_only(response.header.as_ref()),
        )?;

        if response.ttl < 0 {
            Err(lease_not_found(id))
        } else {
            Ok(Exit::Ok)
        }
    }

    async fn lease_list(&self) -> CommandResult {
        let response = self.client.lease_leases().await?;

        self.show(
            OutputFormats::new(|| list_json(&response), || list_lines(&response))
                .table(|| list_table(&response))
                .fields(|| list_fields(&response))
                .protobuf_header_only(response.header.as_ref()),
        )
    }

    async fn lease_keep_alive(&self, id: i64, once: bool) -> CommandResult {
        if once {
            return self.show_renewal(id, &self.client.lease_keep_alive_once(id).await?);
        }

        tokio::select! {
            result = self.renew_until_expired(id) => result,
            () = kv_process::output::closed() => Ok(Exit::Ok),
        }
    }

    /// Renews a lease until the store reports that it has ended. Unlike the holder of a lock, this
    /// does not give up when the TTL has passed without a response. The lease may still exist,
    /// because each new leader restarts its TTL.
    async fn renew_until_expired(&self, id: i64) -> CommandResult {
        loop {
            let first_renewal = retry_renewal(id, || self.client.lease_keep_alive_once(id)).await?;
            self.show_renewal(id, &first_renewal)?;

            let mut lease = retry_renewal(id, || self.client.keep_alive(id)).await?;
            // `renewed` waits for the next background renewal. When it reports the lease as lost,
            // the outer loop asks the store whether the lease still exists.
            while let Ok(ttl) = lease.renewed().await {
                let header = Some(lease.header());
                self.show_renewal(id, &LeaseKeepAliveResponse { header, id, ttl })?;
            }
        }
    }

    fn show_renewal(&self, id: i64, response: &LeaseKeepAliveResponse) -> CommandResult {
        let header = response.header.unwrap_or_default();
        let ttl = response.ttl;
        if ttl <= 0 {
            return Err(lease_not_found(id));
        }

        let header = Some(&header);
        self.show(
            OutputFormats::new(
                || json_with_header(header, [("ID", id.into()), ("TTL", ttl.into())]),
                || format!("lease {} keepalived with TTL({ttl})\n", format_lease_id(id)),
            )
            .fields(|| {
                Fields::from_header(header)
                    .lease_id("ID", id)
                    .unquoted("TTL", ttl)
            })
            .protobuf_header_only(header),
        )
    }
}

/// Retries a renewal until it succeeds, the lease has ended, or the error is permanent.
async fn retry_renewal<T, F>(id: i64, renew: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut has_warned = false;
    loop {
        match renew().await {
            Ok(renewed) => return Ok(renewed),
            Err(Error::LeaseLost(LeaseLoss::Ended)) => return Err(lease_not_found(id)),
            Err(error) if error.is_refusal() => return Err(error.into()),
            Err(_) if has_warned => {}
            Err(error) => {
                has_warned = true;
                errln!(
                    "warning: cannot renew lease {}, still trying: {}",
                    format_lease_id(id),
                    EscapeControls(error)
                );
            }
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn grant_json(response: &LeaseGrantResponse) -> Json {
    let fields = [
        ("ID", response.id.into()),
        ("TTL", response.ttl.into()),
        ("Error", response.error.as_str().into()),
    ];
    json_with_header(response.header.as_ref(), fields)
}

fn grant_line(response: &LeaseGrantResponse) -> String {
    format!(
        "lease {} granted with TTL({}s)\n",
        format_lease_id(response.id),
        response.ttl
    )
}

fn grant_table(response: &LeaseGrantResponse) -> String {
    let mut table = new_table(["ID", "TTL S"]);
    table.add_row([format_lease_id(response.id), response.ttl.to_string()]);
    format!("{table}\n")
}

fn list_json(response: &LeaseLeasesResponse) -> Json {
    let leases = response
        .leases
        .iter()
        .map(|lease| json::object([("id", lease.id.into())]));
    json_with_header(response.header.as_ref(), [("leases", leases.collect())])
}

fn list_lines(response: &LeaseLeasesResponse) -> String {
    let lines: String = response
        .leases
        .iter()
        .map(|lease| format!("{}\n", format_lease_id(lease.id)))
        .collect();
    format!("found {} leases\n{lines}", response.leases.len())
}

fn list_table(response: &LeaseLeasesResponse) -> String {
    let mut table = new_table(["ID"]);
    for lease in &response.leases {
        table.add_row([format_lease_id(lease.id)]);
    }
    format!("{table}\n")
}

fn list_fields(response: &LeaseLeasesResponse) -> Fields {
    Fields::from_header(response.header.as_ref()).add_each(&response.leases, |fields, lease| {
        fields.lease_id("ID", lease.id)
    })
}

fn ttl_json(response: &LeaseTimeToLiveResponse) -> Json {
    let keys = if response.keys.is_empty() {
        Json::Null
    } else {
        response.keys.iter().map(|key| json::bytes(key)).collect()
    };

    let fields = [
        ("id", response.id.into()),
        ("ttl", response.ttl.into()),
        ("granted-ttl", response.granted_ttl.into()),
        ("keys", keys),
    ];
    json_with_header(response.header.as_ref(), fields)
}

fn ttl_line(id: i64, response: &LeaseTimeToLiveResponse, with_keys: bool) -> String {
    let id = format_lease_id(id);
    if response.ttl < 0 {
        return format!("lease {id} already expired\n");
    }

    let keys = if with_keys {
        format!(", attached keys([{}])", join_keys(response, " "))
    } else {
        String::new()
    };
    format!(
        "lease {id} granted with TTL({}s), remaining({}s){keys}\n",
        response.granted_ttl, response.ttl
    )
}

fn ttl_table(id: i64, response: &LeaseTimeToLiveResponse) -> String {
    let mut table = new_table(["ID", "GRANTED TTL S", "REMAINING S", "KEYS"]);
    table.add_row([
        format_lease_id(id),
        response.granted_ttl.to_string(),
        response.ttl.to_string(),
        join_keys(response, "\n"),
    ]);
    format!("{table}\n")
}

fn ttl_fields(response: &LeaseTimeToLiveResponse) -> Fields {
    Fields::from_header(response.header.as_ref())
        .lease_id("ID", response.id)
        .unquoted("TTL", response.ttl)
        .unquoted("GrantedTTL", response.granted_ttl)
        .add_each(&response.keys, |fields, key| fields.quoted("Key", key))
}

fn join_keys(response: &LeaseTimeToLiveResponse, separator: &str) -> String {
    let keys: Vec<_> = response
        .keys
        .iter()
        .map(|key| text::format_key(key))
        .collect();
    keys.join(separator)
}
