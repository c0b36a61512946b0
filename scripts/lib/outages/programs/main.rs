//! The uses of the crate etcd-client, without TLS. `runner.py` describes the variables, the cues
//! and the reports.
//!
//! A use is one kind of call. The drill gives a cue, by creating a file, when the uses should make
//! their next call.

use std::{env, error::Error, path::Path, thread, time::Duration};

use etcd_client::{Client, LockOptions, Txn, TxnOp};

type Outcome = Result<(), Box<dyn Error>>;

const USES: &str = "read range-stream write read-txn write-txn lease watch first-event lock election \
                    auth-read members status";
const CUES: [&str; 3] = ["before", "during", "after"];
const EXISTING_KEY: &str = "/existing";
const LEASE_TTL_SECONDS: i64 = 300;
const CUE_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn main() {
    println!("uses: {USES}");
    for name in USES.split(' ') {
        thread::spawn(move || match run_use(name) {
            Ok(()) => println!("@ {name} survived "),
            Err(error) => println!("@ {name} failed {error}"),
        });
    }

    // The drill kills this process.
    loop {
        thread::park();
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run_use(name: &str) -> Outcome {
    // The drill compacts the history before it gives the first cue. These two uses begin earlier,
    // so they cannot resume at the revision at which they began.
    if !matches!(name, "watch" | "lock") {
        wait_for_cue("before").await?;
    }

    let mut client = Client::connect([env::var("ENDPOINT")?], None).await?;
    let lock_name = format!("/locks/etcd-client-{name}");
    match name {
        "watch" | "first-event" => {
            let skips_empty_responses = name == "watch";
            watch(client, format!("{lock_name}/key"), skips_empty_responses).await?
        }
        "lock" => {
            let lease = client.lease_grant(LEASE_TTL_SECONDS, None).await?.id();
            client
                .lock(lock_name, Some(LockOptions::new().with_lease(lease)))
                .await?;
        }
        "election" => {
            let lease = client.lease_grant(LEASE_TTL_SECONDS, None).await?.id();
            client.campaign(lock_name, "candidate", lease).await?;
        }
        "lease" => renew_lease_on_cues(client, name).await?,
        _ => {
            for cue in CUES {
                call_on_cue(name, cue, call_and_check(&mut client, name, cue)).await?;
            }
        }
    }
    Ok(())
}

/// Makes the one call that the use `name` makes at each cue, and checks its response.
async fn call_and_check(client: &mut Client, name: &str, cue: &str) -> Outcome {
    let key = format!("/writes/etcd-client-{name}/{cue}");
    let is_expected = match name {
        "range-stream" if !env::var("HAS_RANGE_STREAM")?.is_empty() => {
            let mut stream = client.kv_client().get_stream(EXISTING_KEY, None).await?;
            let mut keys = 0;
            while let Some(response) = stream.message().await? {
                keys += response.kvs().len();
            }
            keys == 1
        }
        // If the server has no RangeStream, an ordinary read takes its place.
        "read" | "range-stream" => client.get(EXISTING_KEY, None).await?.count() == 1,
        "write" => client
            .put(key.as_str(), "new", None)
            .await?
            .header()
            .is_some(),
        "read-txn" => {
            let txn = Txn::new().and_then([TxnOp::get(EXISTING_KEY, None)]);
            client.txn(txn).await?.succeeded()
        }
        "write-txn" => {
            let txn = Txn::new().and_then([TxnOp::put(key.as_str(), "new", None)]);
            client.txn(txn).await?.succeeded()
        }
        "auth-read" => !client.role_list().await?.roles().is_empty(),
        "members" => !client.member_list().await?.members().is_empty(),
        "status" => !client.status().await?.version().is_empty(),
        _ => return Err(format!("{name} is not a use").into()),
    };
    check_response(is_expected)?;

    if matches!(name, "write" | "write-txn") {
        println!("@ {name} wrote {key}");
    }
    Ok(())
}

/// Waits for the first event on `key`. Unless `skips_empty_responses`, a response without events,
/// such as a progress notification, is an error.
async fn watch(mut client: Client, key: String, skips_empty_responses: bool) -> Outcome {
    let mut stream = client.watch(key, None).await?;
    while let Some(response) = stream.message().await? {
        if !response.events().is_empty() {
            return Ok(());
        }
        if !response.created() && !skips_empty_responses {
            return Err("a response without events".into());
        }
    }
    Err("the watch has ended".into())
}

async fn renew_lease_on_cues(mut client: Client, name: &str) -> Outcome {
    let lease = client.lease_grant(LEASE_TTL_SECONDS, None).await?.id();
    let (mut keeper, mut stream) = client.lease_keep_alive(lease).await?;

    for cue in CUES {
        let renewal = async {
            keeper.keep_alive().await?;
            check_response(
                stream
                    .message()
                    .await?
                    .is_some_and(|response| response.ttl() > 0),
            )
        };
        call_on_cue(name, cue, renewal).await?;
    }
    Ok(())
}

fn check_response(is_expected: bool) -> Outcome {
    if is_expected {
        Ok(())
    } else {
        Err("wrong response".into())
    }
}

async fn call_on_cue(name: &str, cue: &str, call: impl Future<Output = Outcome>) -> Outcome {
    wait_for_cue(cue).await?;
    println!("@ {name} calls {cue}");
    call.await?;
    println!("@ {name} served {cue}");
    Ok(())
}

async fn wait_for_cue(cue: &str) -> Outcome {
    let file = format!("{}.{cue}", env::var("CUES")?);
    while !Path::new(&file).exists() {
        tokio::time::sleep(CUE_POLL_INTERVAL).await;
    }
    Ok(())
}
