//! The uses of the crate etcd-client. `uses.py` describes the arguments, the cues and the exit code.

use std::{env, error::Error, path::Path, time::Duration};

use etcd_client::{Client, LockOptions};

type Outcome = Result<(), Box<dyn Error>>;

const TTL_SECONDS: i64 = 120;
const POLL: Duration = Duration::from_millis(50);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [usage, endpoint, key, cues] = &arguments[..] else {
        return Err("usage: outage-client USE ENDPOINT KEY CUES".into());
    };
    let mut client = Client::connect([endpoint], None).await?;
    let key = key.as_str();
    match usage.as_str() {
        "watch" => watch(client, key).await,
        "lock" => lock(client, key).await,
        "lease" => lease(client, cues).await,
        "read" => on_cues(cues, async || Ok(client.get(key, None).await?.count() == 1)).await,
        "write" => {
            on_cues(cues, async || {
                Ok(client.put(key, "new", None).await?.header().is_some())
            })
            .await
        }
        _ => Err(format!("{usage} is not a use").into()),
    }
}

async fn watch(mut client: Client, key: &str) -> Outcome {
    let mut stream = client.watch(key, None).await?;
    while let Some(response) = stream.message().await? {
        if !response.events().is_empty() {
            return Ok(());
        }
    }
    Err("the watch has ended".into())
}

async fn lock(mut client: Client, key: &str) -> Outcome {
    let (name, _) = key.rsplit_once('/').ok_or("the key has no slash")?;
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    client
        .lock(name, Some(LockOptions::new().with_lease(lease)))
        .await?;
    Ok(())
}

async fn lease(mut client: Client, cues: &str) -> Outcome {
    let lease = client.lease_grant(TTL_SECONDS, None).await?.id();
    let (mut keeper, mut stream) = client.lease_keep_alive(lease).await?;
    let renew = async || {
        keeper.keep_alive().await?;
        Ok(stream.message().await?.is_some_and(|response| response.ttl() > 0))
    };
    on_cues(cues, renew).await
}

async fn on_cues(cues: &str, mut call: impl AsyncFnMut() -> Result<bool, etcd_client::Error>) -> Outcome {
    for cue in ["before", "during", "after"] {
        while !Path::new(&format!("{cues}.{cue}")).exists() {
            tokio::time::sleep(POLL).await;
        }
        if !call().await? {
            return Err(format!("wrong response {cue} the fault").into());
        }
        println!("served {cue}");
    }
    Ok(())
}
