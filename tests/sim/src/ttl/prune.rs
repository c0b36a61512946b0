//! Programs that leak leases, and an operator who runs `lease prune`. The command is the real one
//! of the command line, with the client library on the simulated network.

use std::time::Duration;

use http::Method;
use kv_client::{Client, Config};
use kv_proto::diagnosis::Finding;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    api::{Api, Failed},
    observations::Case,
};
use crate::{
    bridge,
    net::{FIRST_CLIENT_HOST, Net, Process},
};

/// The address of the client that leaks leases during the faults.
const FAULTY_ADDRESS: &str = "10.1.0.2";
/// So short that this client stays far below the limit, even if no prune succeeds.
const FAULTY_TTL_S: i64 = 8;
const FAULTY_INTERVAL: Duration = Duration::from_secs(3);

/// The IDs of the leases that are leaked after the faults begin here.
const FIRST_LEAKED_ID: i64 = 1000;
/// Their renewal is overdue after 36 s, which leaves time for several prunes before they expire.
const LEAKED_TTL_S: i64 = 54;
/// How many leases are leaked between two looks at the status.
const LEAK_STEP: usize = 12;
/// A node may repeat its previous status for this long.
const STATUS_DELAY: Duration = Duration::from_secs(1);
/// Short enough that a prune comes late in each interval between two renewals of a session.
const PRUNE_INTERVAL: Duration = Duration::from_secs(6);
/// The limit for the leak and its removal. Each new leader renews the leases, and delays the end.
const LEAK_TIMEOUT: Duration = Duration::from_secs(600);

/// Leaks leases from an address of its own and prunes them at once, until `shutdown` is cancelled.
/// The leases of all other clients must survive that.
pub(super) async fn prune_faulty_client(mut api: Api, shutdown: CancellationToken) {
    api.address = FAULTY_ADDRESS;
    while shutdown
        .run_until_cancelled(sleep(FAULTY_INTERVAL))
        .await
        .is_some()
    {
        let any_id = 0;
        if api.grant(any_id, FAULTY_TTL_S).await.is_ok() {
            let flags = ["--granted-by", FAULTY_ADDRESS, "--idle-for", "0"];
            let revoked = run_prune(&mut api, &flags).await.unwrap_or(0);
            api.observations.add(Case::FaultyClientPruned, revoked);
        }
    }
}

/// Leaks leases until the status prints a command. Then repeats that command, and `lease prune`
/// without flags, until the leaked leases are gone. The sessions check that theirs survive.
pub(super) async fn check_printed_command(mut api: Api) -> Result<(), String> {
    api.may_reach_lease_limit = true;
    let deadline = Instant::now() + LEAK_TIMEOUT;
    let mut leaked = FIRST_LEAKED_ID..FIRST_LEAKED_ID;
    let command = loop {
        for _ in 0..LEAK_STEP {
            // A failed grant only makes the leak slower.
            let _ = api.grant(leaked.end, LEAKED_TTL_S).await;
            leaked.end += 1;
        }
        sleep(STATUS_DELAY).await;
        if let Ok(Some(command)) = printed_command(&mut api).await {
            break command;
        }
        if Instant::now() > deadline {
            return Err("the status prints no command for leaked leases".to_owned());
        }
    };

    let flags = command.strip_prefix("quorate lease prune");
    let flags = flags.ok_or_else(|| format!("the status prints `{command}` for leaked leases"))?;
    // The status says to repeat a preview without `--dry-run`.
    let mut printed_flags: Vec<&str> = flags.split_whitespace().collect();
    printed_flags.retain(|flag| *flag != "--dry-run");
    if printed_flags.contains(&"--granted-by") {
        api.observations.add(Case::ClientNamed, 1);
    }
    // The status prints this form if leases fill the store.
    let flags_with_keys = [&printed_flags[..], &["--with-keys"]].concat();

    while Instant::now() < deadline {
        sleep(PRUNE_INTERVAL).await;
        for flags in [&printed_flags[..], &flags_with_keys[..], &[]] {
            let revoked = run_prune(&mut api, flags).await.unwrap_or(0);
            api.observations.add(Case::LeakPruned, revoked);
        }

        let leases = api.leases().await;
        if leases.is_ok_and(|leases| !leases.iter().any(|id| leaked.contains(id))) {
            return Ok(());
        }
    }
    Err(format!("`{command}` does not revoke leaked leases"))
}

/// The command that the status prints for leaked leases, if it reports any.
async fn printed_command(api: &mut Api) -> Result<Option<String>, Failed> {
    let status = api.rest(Method::GET, "/v1/cluster", "").await?;
    // Administrators get the findings with the names of clients, if there are any.
    let problems = status
        .get("detailed_problems")
        .unwrap_or(&status["problems"]);
    let findings: Vec<Finding> =
        serde_json::from_value(problems.clone()).expect("the status lists problems");

    let mut findings = findings.into_iter();
    let finding = findings.find(|finding| finding.code == "leaked-leases");
    Ok(finding.and_then(|finding| finding.problem.command))
}

/// Runs `lease prune` at a random node, and returns the number of revoked leases.
async fn run_prune(api: &mut Api, flags: &[&str]) -> Result<u64, Failed> {
    let node = api.find_serving_node().await?;
    let client = Client::new(Config::new([Net::client_url(node)])).expect("the URL is valid");
    let process = Process {
        host: FIRST_CLIENT_HOST + api.client.number as usize,
        boot_number: 0,
    };
    bridge::attach(&client, api.client.net.clone(), process);

    let revoked = Box::pin(kv_cli::run_lease_prune(&client, flags)).await;
    api.client.trace.log(format_args!(
        "lease prune {flags:?} at node {node}: {revoked:?}"
    ));
    revoked.map_err(|_| Failed)
}
