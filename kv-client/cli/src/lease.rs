//! `lease grant|revoke|timetolive|list|keep-alive`.

use std::time::Duration;

use clap::Subcommand;
use kv_process::{errln, numbers, output::closed, plain::Plain};
use kv_proto::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveResponse, ResponseHeader};
use kv_proto::internals::ErrorCode;

use super::commands::{Outcome, Session};
use super::exit::{Exit, Failure};
use super::fields::Fields;
use super::forms::Forms;
use super::json::{self, Json};
use super::output::table;
use super::text;
use super::values::{parse_lease, parse_positive};
use kv_client::{Error, LeaseLoss};

/// Pause after a failed renewal.
const PAUSE: Duration = Duration::from_millis(200);

/// Commands about leases.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum LeaseCommand {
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
}

/// Puts the fields of the header next to the others, as etcdctl does in responses about leases.
fn with_header(
    header: Option<&ResponseHeader>,
    fields: impl IntoIterator<Item = (&'static str, Json)>,
) -> Json {
    let mut all = json::header_fields(header);
    all.extend(fields);
    Json::Object(all)
}

/// A lease ID as etcdctl prints it here, with all its digits.
fn id16(id: i64) -> String {
    format!("{:016x}", id.cast_unsigned())
}

fn not_found(id: i64) -> Failure {
    Failure::new(
        Exit::NotFound,
        format!("lease {} does not exist", id16(id)),
        "it may have expired; `lease list` shows those that exist",
    )
}

impl Session {
    pub(super) async fn lease(&self, command: LeaseCommand) -> Outcome {
        let (id, outcome) = match command {
            LeaseCommand::Grant { ttl_s, id } => return self.lease_grant(ttl_s, id).await,
            LeaseCommand::List => return self.lease_list().await,
            LeaseCommand::Revoke { id } => (id, self.lease_revoke(id).await),
            LeaseCommand::TimeToLive { id, keys } => (id, self.lease_time_to_live(id, keys).await),
            LeaseCommand::KeepAlive { id, once } => (id, self.lease_keep_alive(id, once).await),
        };
        self.with_lease_hint(id, outcome).await
    }

    /// If the lease was not found, but its digits as a decimal number are the ID of one, says so.
    /// It is never used in its place.
    pub(super) async fn with_lease_hint<T>(
        &self,
        id: i64,
        mut outcome: Result<T, Failure>,
    ) -> Result<T, Failure> {
        if let Err(failure) = &mut outcome
            && (failure.exit == Exit::NotFound
                || failure.error_code() == Some(ErrorCode::LeaseNotFound))
            && let Some(meant) = numbers::id_if_decimal(id.cast_unsigned()).map(u64::cast_signed)
            && let Ok(found) = self.client.lease_time_to_live(meant, false).await
            && found.ttl >= 0
        {
            failure.hint = format!(
                "IDs are hexadecimal here: the lease that is {meant} in JSON is {}",
                id16(meant)
            );
        }
        outcome
    }

    async fn lease_revoke(&self, id: i64) -> Outcome {
        let answer = self.client.lease_revoke(id).await?;
        let json = || json::bare(answer.header.as_ref());
        let forms = Forms::new(json, || format!("lease {} revoked\n", id16(id)));
        self.show(forms.fields(|| Fields::of(answer.header.as_ref())))
    }

    async fn lease_grant(&self, ttl_s: i64, id: i64) -> Outcome {
        let answer = self.client.lease_grant(ttl_s, id).await?;
        let json = || {
            let fields = [
                ("ID", answer.id.into()),
                ("TTL", answer.ttl.into()),
                ("Error", answer.error.as_str().into()),
            ];
            with_header(answer.header.as_ref(), fields)
        };
        let row = || {
            let mut table = table(["ID", "TTL S"]);
            table.add_row([id16(answer.id), answer.ttl.to_string()]);
            format!("{table}\n")
        };
        let lines = || {
            format!(
                "lease {} granted with TTL({}s)\n",
                id16(answer.id),
                answer.ttl
            )
        };
        let header = answer.header.as_ref();
        self.show(
            Forms::new(json, lines)
                .table(row)
                .fields(|| {
                    Fields::of(header)
                        .lease("ID", answer.id)
                        .plain("TTL", answer.ttl)
                })
                .protobuf_of_header(header),
        )
    }

    async fn lease_time_to_live(&self, id: i64, keys: bool) -> Outcome {
        let answer = self.client.lease_time_to_live(id, keys).await?;
        let is_gone = answer.ttl < 0;
        let json = || {
            let found = answer.keys.iter().map(|key| json::bytes(key)).collect();
            let fields = [
                ("id", answer.id.into()),
                ("ttl", answer.ttl.into()),
                ("granted-ttl", answer.granted_ttl.into()),
                (
                    "keys",
                    if answer.keys.is_empty() {
                        Json::Null
                    } else {
                        found
                    },
                ),
            ];
            with_header(answer.header.as_ref(), fields)
        };
        let row = || {
            let mut table = table(["ID", "GRANTED TTL S", "REMAINING S", "KEYS"]);
            let [granted, remaining] =
                [answer.granted_ttl, answer.ttl].map(|seconds| seconds.to_string());
            table.add_row([id16(id), granted, remaining, keys_of(&answer, "\n")]);
            format!("{table}\n")
        };
        let fields = || {
            Fields::of(answer.header.as_ref())
                .lease("ID", answer.id)
                .plain("TTL", answer.ttl)
                .plain("GrantedTTL", answer.granted_ttl)
                .each(&answer.keys, |fields, key| fields.quoted("Key", key))
        };
        let lines = || {
            if is_gone {
                return format!("lease {} already expired\n", id16(id));
            }
            let keys = if keys {
                format!(", attached keys([{}])", keys_of(&answer, " "))
            } else {
                String::new()
            };
            let LeaseTimeToLiveResponse {
                granted_ttl, ttl, ..
            } = answer;
            format!(
                "lease {} granted with TTL({granted_ttl}s), remaining({ttl}s){keys}\n",
                id16(id)
            )
        };
        self.show(
            Forms::new(json, lines)
                .table(row)
                .fields(fields)
                .protobuf_of_header(answer.header.as_ref()),
        )?;
        if is_gone {
            Err(not_found(id))
        } else {
            Ok(Exit::Ok)
        }
    }

    async fn lease_list(&self) -> Outcome {
        let answer = self.client.lease_leases().await?;
        let json = || {
            let leases = answer
                .leases
                .iter()
                .map(|lease| json::whole([("id", lease.id.into())]));
            with_header(answer.header.as_ref(), [("leases", leases.collect())])
        };
        let rows = || {
            let mut table = table(["ID"]);
            answer.leases.iter().for_each(|lease| {
                table.add_row([id16(lease.id)]);
            });
            format!("{table}\n")
        };
        let lines = || {
            let lines = answer
                .leases
                .iter()
                .map(|lease| format!("{}\n", id16(lease.id)));
            format!(
                "found {} leases\n{}",
                answer.leases.len(),
                lines.collect::<String>()
            )
        };
        let fields = || {
            Fields::of(answer.header.as_ref())
                .each(&answer.leases, |fields, lease| fields.lease("ID", lease.id))
        };
        self.show(
            Forms::new(json, lines)
                .table(rows)
                .fields(fields)
                .protobuf_of_header(answer.header.as_ref()),
        )
    }

    async fn lease_keep_alive(&self, id: i64, once: bool) -> Outcome {
        if once {
            return self.renewed(id, &self.client.lease_keep_alive_once(id).await?);
        }
        tokio::select! {
            failed = self.keep_until_gone(id) => failed,
            () = closed() => Ok(Exit::Ok),
        }
    }

    /// Unlike the holder of a lock, this has no claim to give up when the TTL has passed without a
    /// response. The lease may well exist, because its TTL starts again with each new leader.
    async fn keep_until_gone(&self, id: i64) -> Outcome {
        loop {
            let first = through_outages(id, || self.client.lease_keep_alive_once(id)).await?;
            self.renewed(id, &first)?;
            let mut lease = through_outages(id, || self.client.keep_alive(id)).await?;
            // After a loss, the next renewal asks the store what has become of the lease.
            while let Ok(ttl) = lease.renewed().await {
                let header = Some(lease.header());
                self.renewed(id, &LeaseKeepAliveResponse { header, id, ttl })?;
            }
        }
    }

    fn renewed(&self, id: i64, answer: &LeaseKeepAliveResponse) -> Outcome {
        let header = answer.header.unwrap_or_default();
        let ttl = answer.ttl;
        if ttl <= 0 {
            return Err(not_found(id));
        }
        let header = Some(&header);
        let json = || with_header(header, [("ID", id.into()), ("TTL", ttl.into())]);
        let lines = || format!("lease {} keepalived with TTL({ttl})\n", id16(id));
        self.show(
            Forms::new(json, lines)
                .fields(|| Fields::of(header).lease("ID", id).plain("TTL", ttl))
                .protobuf_of_header(header),
        )
    }
}

/// Repeats a renewal until the store responds to it.
async fn through_outages<T, F>(id: i64, renew: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut is_reported = false;
    loop {
        match renew().await {
            Ok(renewed) => return Ok(renewed),
            Err(Error::LeaseLost(LeaseLoss::Ended)) => return Err(not_found(id)),
            Err(error) if error.is_refusal() => return Err(error.into()),
            Err(_) if is_reported => {}
            Err(error) => {
                is_reported = true;
                errln!(
                    "warning: cannot renew lease {}, still trying: {}",
                    id16(id),
                    Plain(error)
                );
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn keys_of(answer: &LeaseTimeToLiveResponse, separator: &str) -> String {
    let keys: Vec<_> = answer.keys.iter().map(|key| text::key(key)).collect();
    keys.join(separator)
}
