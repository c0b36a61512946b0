//! `status`, and `endpoint status|health|hashkv`: the state of each endpoint.

use futures::future::join_all;
use kv_process::plain::{Plain, plain};
use kv_proto::etcdserverpb::{AlarmRequest, RangeRequest};
use tokio::time::Instant;
use tonic::Code;

use super::{
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    fields::Fields,
    forms::Forms,
    global::{Global, WriteOut},
    hints::connection_hint,
    json,
    output::{self, NoResponse, table},
};
use kv_client::{Config, Error};

/// The endpoints to ask.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct EndpointArgs {
    /// Use every member of the cluster instead of --endpoints
    #[arg(long)]
    pub cluster: bool,
}

pub(super) const HEALTH_HELP: &str = "Exit code 1, 5 or 6 if an endpoint is unhealthy.";

/// The response of one endpoint.
struct Answer<T> {
    endpoint: String,
    result: Result<T, Error>,
}

impl<T> Answer<T> {
    fn shown(&self) -> Result<&T, NoResponse> {
        self.result
            .as_ref()
            .map_err(|error| NoResponse(reason(&self.endpoint, error)))
    }
}

impl Session {
    pub(super) async fn status(&self, args: EndpointArgs, default: WriteOut) -> Outcome {
        let client = &self.diagnosis_client()?;
        let answers = ask(&self.endpoints(args).await?, |endpoint| async move {
            kv_client::internals::status_with_downgrade(client, &endpoint).await
        })
        .await;
        let all: Vec<output::StatusOf<'_>> = answers
            .iter()
            .map(|answer| {
                (
                    answer.endpoint.as_str(),
                    answer.shown().map(|(status, _)| status),
                )
            })
            .collect();
        let json = || {
            let form = |(endpoint, answer): &output::StatusOf<'_>| json::status(endpoint, answer);
            all.iter().map(form).collect()
        };
        self.show_or(
            default,
            Forms::new(json, || output::status_lines(&all))
                .table(|| output::status_table(&all))
                .fields(|| answered(&answers, Fields::status)),
        )?;
        verdict(&answers, "the ERRORS column shows the reason")?;
        let mut statuses = answers
            .iter()
            .filter_map(|answer| answer.result.as_ref().ok());
        if statuses.any(|(status, _)| status.leader == 0) {
            let hint = "a majority of the nodes must be running and reach each other";
            return Err(Failure::new(Exit::NoQuorum, "a node has no leader", hint));
        }
        Ok(Exit::Ok)
    }

    pub(super) async fn health(&self, args: EndpointArgs) -> Outcome {
        let global = &self.global;
        let answers = ask(&self.endpoints(args).await?, |endpoint| async move {
            healthy(global, endpoint).await
        })
        .await;
        let cells = |answer: &Answer<String>| {
            let (took, error) = match answer.shown() {
                Ok(took) => (took.clone(), String::new()),
                Err(NoResponse(error)) => (String::new(), error),
            };
            let health = answer.result.is_ok().to_string();
            [answer.endpoint.clone(), health, took, error].map(plain)
        };
        let json = || {
            let form = |answer: &Answer<String>| {
                json::whole([
                    ("endpoint", answer.endpoint.as_str().into()),
                    ("health", answer.result.is_ok().into()),
                    match answer.shown() {
                        Ok(took) => ("took", took.as_str().into()),
                        Err(NoResponse(error)) => ("error", error.as_str().into()),
                    },
                ])
            };
            answers.iter().map(form).collect()
        };
        let table = || {
            let mut table = table(["ENDPOINT", "HEALTH", "TOOK", "ERROR"]);
            answers.iter().for_each(|answer| {
                table.add_row(cells(answer));
            });
            format!("{table}\n")
        };
        let lines = || {
            let line = |answer: &Answer<String>| match answer.shown() {
                Ok(took) => format!("{} is healthy: took = {took}\n", Plain(&answer.endpoint)),
                Err(error) => format!("{} is unhealthy: {error}\n", Plain(&answer.endpoint)),
            };
            answers.iter().map(line).collect()
        };
        let fields = || {
            Fields::default().each(&answers, |fields, answer| match answer.shown() {
                Ok(took) => fields.health(&answer.endpoint, true, took, ""),
                Err(NoResponse(error)) => fields.health(&answer.endpoint, false, "", &error),
            })
        };
        self.show(Forms::new(json, lines).table(table).fields(fields))?;
        verdict(&answers, "check that those nodes are running and reachable")
    }

    pub(super) async fn hash_kv(&self, args: EndpointArgs, revision: i64) -> Outcome {
        let client = &self.client;
        let answers = ask(&self.endpoints(args).await?, |endpoint| async move {
            client.hash_kv(&endpoint, revision).await
        })
        .await;
        let cells = |answer: &Answer<kv_proto::etcdserverpb::HashKvResponse>| {
            let hash = match answer.shown() {
                Ok(found) => found.hash.to_string(),
                Err(NoResponse(error)) => error,
            };
            [answer.endpoint.clone(), hash].map(plain)
        };
        let json = || {
            let form = |answer: &Answer<kv_proto::etcdserverpb::HashKvResponse>| {
                let result = match answer.shown() {
                    Ok(found) => {
                        let fields = [
                            ("header", json::header(found.header.as_ref())),
                            ("hash", u64::from(found.hash).into()),
                            ("compact_revision", found.compact_revision.into()),
                            ("hash_revision", found.hash_revision.into()),
                        ];
                        ("HashKV", json::lean(fields))
                    }
                    Err(NoResponse(error)) => ("Error", error.as_str().into()),
                };
                json::whole([("Endpoint", answer.endpoint.as_str().into()), result])
            };
            answers.iter().map(form).collect()
        };
        let table = || {
            let mut table = table(["ENDPOINT", "HASH"]);
            answers.iter().for_each(|answer| {
                table.add_row(cells(answer));
            });
            format!("{table}\n")
        };
        let lines = || {
            answers
                .iter()
                .map(|answer| format!("{}\n", cells(answer).join(", ")))
                .collect()
        };
        let fields = || answered(&answers, Fields::hash_kv);
        self.show(Forms::new(json, lines).table(table).fields(fields))?;
        verdict(&answers, "check that those nodes are running and reachable")
    }

    /// The endpoints to ask: those of `--endpoints`, or the first client URL of every member.
    pub(super) async fn endpoints(&self, args: EndpointArgs) -> Result<Vec<String>, Failure> {
        if !args.cluster {
            return Ok(self.endpoints.clone());
        }
        let members = self.diagnosis_client()?.member_list(false).await?.members;
        Ok(members
            .into_iter()
            .filter_map(|member| member.client_ur_ls.into_iter().next())
            .collect())
    }
}

/// The fields of each endpoint that responded. etcdctl omits the others in this format, too.
fn answered<T>(answers: &[Answer<T>], add: impl Fn(Fields, &str, &T) -> Fields) -> Fields {
    let answered = answers
        .iter()
        .filter_map(|answer| Some((&answer.endpoint, answer.result.as_ref().ok()?)));
    Fields::default().each(answered, |fields, (endpoint, found)| {
        add(fields, endpoint, found)
    })
}

/// Checks whether an endpoint can serve linearizable reads, and how long that takes. A permission
/// error counts as healthy, because the member has to consult the quorum to return it. As in
/// etcdctl, a member of a cluster with an alarm is unhealthy: it answers reads, but rejects writes.
async fn healthy(global: &Global, endpoint: String) -> Result<String, Error> {
    let config = Config {
        endpoints: vec![endpoint],
        ..global.config()
    };
    let request = RangeRequest {
        key: "health".into(),
        ..Default::default()
    };
    let denied = Code::PermissionDenied;
    let is_denied =
        |error: &Error| matches!(error, Error::Rejected { code, .. } if *code == denied);
    let client = global.connect(config)?;
    let started = Instant::now();
    if let Err(error) = client.range(request).await
        && !is_denied(&error)
    {
        return Err(error);
    }
    let took = started.elapsed();
    let alarms = match client.alarm(AlarmRequest::default()).await {
        Err(error) if !is_denied(&error) => return Err(error),
        listed => listed.map(|listed| listed.alarms).unwrap_or_default(),
    };
    if !alarms.is_empty() {
        let names: Vec<&str> = alarms
            .iter()
            .map(|alarm| alarm.alarm().as_str_name())
            .collect();
        return Err(Error::Rejected {
            code: Code::FailedPrecondition,
            message: format!("Active Alarm(s): {}", names.join(" ")),
        });
    }
    Ok(format!("{:.3}ms", took.as_secs_f64() * 1e3))
}

/// Asks all endpoints concurrently.
async fn ask<T, F>(endpoints: &[String], call: impl Fn(String) -> F) -> Vec<Answer<T>>
where
    F: Future<Output = Result<T, Error>>,
{
    let one = |endpoint: &String| {
        let answer = call(endpoint.clone());
        let endpoint = endpoint.clone();
        async move {
            let result = answer.await;
            Answer { endpoint, result }
        }
    };
    join_all(endpoints.iter().map(one)).await
}

/// Returns a failure if an endpoint did not respond, or rejected the request.
fn verdict<T>(answers: &[Answer<T>], hint: &'static str) -> Outcome {
    let failed = answers
        .iter()
        .filter(|answer| answer.result.is_err())
        .count();
    let Some(error) = answers
        .iter()
        .find_map(|answer| answer.result.as_ref().err())
    else {
        return Ok(Exit::Ok);
    };
    if let Error::Rejected { .. } = error {
        return Err(error.clone().into());
    }
    let hint = connection_hint(&error.to_string()).unwrap_or(hint);
    let what = format!("{failed} of {} endpoints did not respond", answers.len());
    Err(Failure::new(Failure::from(error.clone()).exit, what, hint))
}

/// Why an endpoint did not respond, without the endpoint's name, which is printed next to it.
pub(super) fn reason(endpoint: &str, error: &Error) -> String {
    let name = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, name)| name);
    let text = error.to_string();
    text.strip_prefix(&format!("{}: ", name.trim_end_matches('/')))
        .map(str::to_owned)
        .unwrap_or(text)
}
