//! `status`, and `endpoint status|health|hashkv`: the state of each endpoint.
//!
//! Endpoints and errors are printed through `EscapeControls` or `escape_controls`, which escape
//! control characters.

use futures::future::join_all;
use kv_process::plain::{EscapeControls, escape_controls};
use kv_proto::etcdserverpb::{AlarmRequest, HashKvResponse, RangeRequest};
use tokio::time::Instant;
use tonic::Code;

use super::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    fields::Fields,
    formats::OutputFormats,
    global::{Global, WriteOut},
    hints::connection_hint,
    json::{self, Json},
    output::{self, NoResponse, new_table},
};
use kv_client::{Config, Error};

/// The endpoints to ask.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct EndpointArgs {
    /// Use every member of the cluster instead of --endpoints
    #[arg(long)]
    pub cluster: bool,
}

pub(super) const HEALTH_HELP: &str = "Exit code 1, 5 or 6 if an endpoint is unhealthy.";

/// The response of one endpoint.
struct EndpointResponse<T> {
    endpoint: String,
    result: Result<T, Error>,
}

/// The result of [`check_health`] for one endpoint: how long its read took, as text.
type HealthResponse = EndpointResponse<String>;

impl<T> EndpointResponse<T> {
    /// The response, or the error as it is printed next to the endpoint's name.
    fn printable_result(&self) -> Result<&T, NoResponse> {
        self.result
            .as_ref()
            .map_err(|error| NoResponse(error_reason(&self.endpoint, error)))
    }
}

impl Session {
    /// Prints the status of each endpoint. `default_format` applies unless `-w` is given.
    pub(super) async fn status(
        &self,
        args: EndpointArgs,
        default_format: WriteOut,
    ) -> CommandResult {
        // Unlike `self.client`, this client can log in without a leader.
        let client = &self.connect_for_diagnosis()?;
        let responses =
            query_endpoints(&self.select_endpoints(args).await?, |endpoint| async move {
                client.status(&endpoint).await
            })
            .await;

        let rows: Vec<output::EndpointStatus<'_>> = responses
            .iter()
            .map(|response| (response.endpoint.as_str(), response.printable_result()))
            .collect();

        self.show_with_default_format(
            default_format,
            OutputFormats::new(
                || {
                    rows.iter()
                        .map(|(endpoint, response)| json::status(endpoint, response))
                        .collect()
                },
                || output::status_lines(&rows),
            )
            .table(|| output::status_table(&rows))
            .fields(|| response_fields(&responses, Fields::status)),
        )?;

        check_responses(
            &responses,
            "did not respond",
            "the ERRORS column shows the reason",
        )?;
        let mut statuses = responses
            .iter()
            .filter_map(|response| response.result.as_ref().ok());
        let is_leader_missing = statuses.any(|status| status.leader == 0);
        if is_leader_missing {
            let hint = "a majority of the nodes must be running and reach each other";
            return Err(Failure::new(Exit::NoQuorum, "a node has no leader", hint));
        }
        Ok(Exit::Ok)
    }

    pub(super) async fn health(&self, args: EndpointArgs) -> CommandResult {
        let global = &self.global;
        let responses =
            query_endpoints(&self.select_endpoints(args).await?, |endpoint| async move {
                check_health(global, endpoint).await
            })
            .await;

        let formats = OutputFormats::new(
            || responses.iter().map(health_json).collect(),
            || responses.iter().map(health_line).collect(),
        )
        .table(|| health_table(&responses))
        .fields(|| Fields::default().add_each(&responses, add_health_fields));
        self.show(formats)?;

        // A node without a quorum responds, but fails the check.
        check_responses(
            &responses,
            "failed the health check",
            "a healthy node runs, is reachable, and has a leader; the status command shows what is wrong",
        )
    }

    pub(super) async fn hash_kv(&self, args: EndpointArgs, revision: i64) -> CommandResult {
        let client = &self.client;
        let responses =
            query_endpoints(&self.select_endpoints(args).await?, |endpoint| async move {
                client.hash_kv(&endpoint, revision).await
            })
            .await;

        let formats = OutputFormats::new(
            || responses.iter().map(hash_json).collect(),
            || responses.iter().map(hash_line).collect(),
        )
        .table(|| hash_table(&responses))
        .fields(|| response_fields(&responses, Fields::hash_kv));
        self.show(formats)?;

        check_responses(
            &responses,
            "returned no hash",
            "the output shows the reason",
        )
    }

    /// The endpoints to ask: those of `--endpoints`, or the first client URL of every member.
    pub(super) async fn select_endpoints(
        &self,
        args: EndpointArgs,
    ) -> Result<Vec<String>, Failure> {
        if !args.cluster {
            return Ok(self.endpoints.clone());
        }

        let linearizable = false;
        let members = self
            .connect_for_diagnosis()?
            .member_list(linearizable)
            .await?
            .members;
        Ok(members
            .into_iter()
            .filter_map(|member| member.client_ur_ls.into_iter().next())
            .collect())
    }
}

fn health_json(response: &HealthResponse) -> Json {
    json::object([
        ("endpoint", response.endpoint.as_str().into()),
        ("health", response.result.is_ok().into()),
        match response.printable_result() {
            Ok(took) => ("took", took.as_str().into()),
            Err(NoResponse(error)) => ("error", error.as_str().into()),
        },
    ])
}

fn health_line(response: &HealthResponse) -> String {
    match response.printable_result() {
        Ok(took) => format!(
            "{} is healthy: took = {took}\n",
            EscapeControls(&response.endpoint)
        ),
        Err(error) => format!(
            "{} is unhealthy: {error}\n",
            EscapeControls(&response.endpoint)
        ),
    }
}

fn health_table(responses: &[HealthResponse]) -> String {
    let mut table = new_table(["ENDPOINT", "HEALTH", "TOOK", "ERROR"]);
    for response in responses {
        let (took, error) = took_and_error(response);
        let health = response.result.is_ok().to_string();
        table.add_row([response.endpoint.clone(), health, took, error].map(escape_controls));
    }
    format!("{table}\n")
}

fn add_health_fields(fields: Fields, response: &HealthResponse) -> Fields {
    let is_healthy = response.result.is_ok();
    let (took, error) = took_and_error(response);
    fields.health(&response.endpoint, is_healthy, &took, &error)
}

/// The duration of the read and the error, of which one is empty.
fn took_and_error(response: &HealthResponse) -> (String, String) {
    match response.printable_result() {
        Ok(took) => (took.clone(), String::new()),
        Err(NoResponse(error)) => (String::new(), error),
    }
}

fn hash_json(response: &EndpointResponse<HashKvResponse>) -> Json {
    let result = match response.printable_result() {
        Ok(hash_kv) => {
            let fields = [
                ("header", json::header(hash_kv.header.as_ref())),
                ("hash", u64::from(hash_kv.hash).into()),
                ("compact_revision", hash_kv.compact_revision.into()),
                ("hash_revision", hash_kv.hash_revision.into()),
            ];
            ("HashKV", json::sparse_object(fields))
        }
        Err(NoResponse(error)) => ("Error", error.as_str().into()),
    };

    json::object([("Endpoint", response.endpoint.as_str().into()), result])
}

fn hash_line(response: &EndpointResponse<HashKvResponse>) -> String {
    format!("{}\n", hash_cells(response).join(", "))
}

fn hash_table(responses: &[EndpointResponse<HashKvResponse>]) -> String {
    let mut table = new_table(["ENDPOINT", "HASH"]);
    for response in responses {
        table.add_row(hash_cells(response));
    }
    format!("{table}\n")
}

fn hash_cells(response: &EndpointResponse<HashKvResponse>) -> [String; 2] {
    let hash = match response.printable_result() {
        Ok(hash_kv) => hash_kv.hash.to_string(),
        Err(NoResponse(error)) => error,
    };
    [response.endpoint.clone(), hash].map(escape_controls)
}

/// The fields of each endpoint that responded. etcdctl omits the others in this format, too.
fn response_fields<T>(
    responses: &[EndpointResponse<T>],
    add: impl Fn(Fields, &str, &T) -> Fields,
) -> Fields {
    let successes = responses
        .iter()
        .filter_map(|response| Some((&response.endpoint, response.result.as_ref().ok()?)));
    Fields::default().add_each(successes, |fields, (endpoint, value)| {
        add(fields, endpoint, value)
    })
}

/// Checks whether an endpoint can serve linearizable reads, and returns the duration of one as
/// text. A permission error counts as healthy, because the member has to consult the quorum to
/// return it. As in etcdctl, a member of a cluster with an alarm is unhealthy: it answers reads,
/// but rejects writes.
async fn check_health(global: &Global, endpoint: String) -> Result<String, Error> {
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

    // If the user may not list the alarms, health depends only on the read.
    let alarms = match client.alarm(AlarmRequest::default()).await {
        Err(error) if !is_denied(&error) => return Err(error),
        response => response.map(|response| response.alarms).unwrap_or_default(),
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
async fn query_endpoints<T, F>(
    endpoints: &[String],
    call: impl Fn(String) -> F,
) -> Vec<EndpointResponse<T>>
where
    F: Future<Output = Result<T, Error>>,
{
    let requests = endpoints.iter().map(|endpoint| {
        let response = call(endpoint.clone());
        let endpoint = endpoint.clone();
        async move {
            let result = response.await;
            EndpointResponse { endpoint, result }
        }
    });
    join_all(requests).await
}

/// Returns a failure if the request to an endpoint has failed. `verdict` ends the sentence that
/// counts those endpoints. The first error decides the exit code, and `hint` is used unless that
/// error has a more specific one.
fn check_responses<T>(
    responses: &[EndpointResponse<T>],
    verdict: &str,
    hint: &'static str,
) -> CommandResult {
    let failed_count = responses
        .iter()
        .filter(|response| response.result.is_err())
        .count();
    let Some(error) = responses
        .iter()
        .find_map(|response| response.result.as_ref().err())
    else {
        return Ok(Exit::Ok);
    };

    // A rejection has its own message and hint.
    if let Error::Rejected { .. } = error {
        return Err(error.clone().into());
    }

    let message = format!("{failed_count} of {} endpoints {verdict}", responses.len());
    let exit = Failure::from(error.clone()).exit;
    Err(match connection_hint(&error.to_string()) {
        // With its cause, the failure is not taken for a missing quorum.
        Some(hint) => Failure::new(exit, format!("{message}: {error}"), hint),
        None => Failure::new(exit, message, hint),
    })
}

/// Why an endpoint did not respond, without the endpoint's name, which is printed next to it.
pub(super) fn error_reason(endpoint: &str, error: &Error) -> String {
    let name = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, name)| name);
    let text = error.to_string();
    text.strip_prefix(&format!("{}: ", name.trim_end_matches('/')))
        .map(str::to_owned)
        .unwrap_or(text)
}
