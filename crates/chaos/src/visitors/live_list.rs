//! Follows the web app's list of registered names as a browser does: loads the page, listens for
//! server-sent events after the page's revision, and reloads the page if the web app asks for that.
//! A user would not see errors, so they only cause retries.

use std::time::Duration;

use anyhow::{Context, bail};
use reqwest::{Client, Url, header};
use tokio::sync::watch;

use super::history::{ListUpdate, UpdateSource};
use super::page::{self, Page};

/// Delay before another attempt. It is the retry delay that the web app asks browsers to use.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for loading the page, as in the web app's `live.js`.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// An open page.
pub(super) struct LiveList {
    pub(super) http: Client,
    pub(super) home_url: Url,
    pub(super) updates: watch::Sender<Vec<ListUpdate>>,
}

impl LiveList {
    /// Records updates until the future is dropped.
    pub(super) async fn follow(self) {
        loop {
            while self.load_page().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            while self.listen_until_reload().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn load_page(&self) -> anyhow::Result<()> {
        let page = Page::fetch(self.http.get(self.home_url.clone()).timeout(LOAD_TIMEOUT)).await?;
        let rows = page.rows();
        // If older names are on further pages, record where this page ends.
        let last_row = rows.last().filter(|_| page.has_older_names());
        let update = ListUpdate {
            revision: page.revision().context("the page has no list")?,
            source: UpdateSource::Page {
                ends_at: last_row.map(|row| row.registered_at.clone()),
            },
            rows,
        };

        self.updates.send_modify(|updates| updates.push(update));
        Ok(())
    }

    /// Records events until the web app asks for the page to be reloaded. Fails if the stream ends.
    async fn listen_until_reload(&self) -> anyhow::Result<()> {
        let after = latest_revision(&self.updates.borrow());
        let request = self
            .http
            .get(self.home_url.join(&format!("/events?after={after}"))?);
        let mut response = request
            .header(header::ACCEPT, "text/event-stream")
            .send()
            .await?
            .error_for_status()?;

        let mut received = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            received.extend_from_slice(&chunk);
            // An empty line ends an event.
            while let Some(end) = received.windows(2).position(|pair| pair == b"\n\n") {
                let event = String::from_utf8(received.drain(..end + 2).collect())?;
                match event_field(&event, "event").as_str() {
                    // The web app cannot deliver some events, so the page must be reloaded.
                    "missed" => return Ok(()),
                    "names" => self.add_names(&event)?,
                    _ => {}
                }
            }
        }
        bail!("the stream ended")
    }

    fn add_names(&self, event: &str) -> anyhow::Result<()> {
        let update = ListUpdate {
            revision: event_field(event, "id").parse()?,
            rows: page::parse_rows(&event_field(event, "data")),
            source: UpdateSource::Event,
        };
        self.updates.send_modify(|updates| updates.push(update));
        Ok(())
    }
}

/// The revision that a list has reached.
pub(super) fn latest_revision(updates: &[ListUpdate]) -> u64 {
    updates.last().map_or(0, |update| update.revision)
}

/// The value of a field of an event, with its lines joined.
fn event_field(event: &str, name: &str) -> String {
    let values = event
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    values.map(str::trim_start).collect()
}
