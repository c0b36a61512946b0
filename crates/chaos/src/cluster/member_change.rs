//! Requests that change the members, with retries.

use std::time::{Duration, Instant};

use anyhow::Context;
use kv_client::Client;

/// Timeout for a membership change, including retries.
pub(super) const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Removes the member with this name, unless there is none or its ID is in `protected_ids`.
pub(super) async fn remove_member(
    client: &Client,
    name: &str,
    protected_ids: &[u64],
) -> anyhow::Result<()> {
    retry_member_change(|| async {
        let linearizable = true;
        let members = client.member_list(linearizable).await?.members;
        if let Some(member) = members
            .iter()
            .find(|member| member.name == name && !protected_ids.contains(&member.id))
        {
            client.member_remove(member.id).await?;
        }
        Ok(())
    })
    .await
    .with_context(|| format!("cannot remove the member {name}"))
}

/// [`retry`] for a membership change, which can be rejected while another one is in progress.
pub(super) async fn retry_member_change<F>(attempt: impl Fn() -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    retry(attempt).await
}

/// Repeats any operation until it succeeds. Returns the last error after [`MEMBER_CHANGE_TIMEOUT`].
pub(crate) async fn retry<T, F>(attempt: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let started = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > MEMBER_CHANGE_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}
