//! Registers a name as a browser does: opens the form, sends it, follows the redirect, and reads
//! the confirmation.
//!
//! A request is repeated only if the connection fails, or if the web app says that it is waiting
//! for the store. Any other unexpected response ends the visit as an error page.

use std::time::Duration;

use kv_process::words::format_with_causes;
use reqwest::{Client, ClientBuilder, RequestBuilder, StatusCode, Url, header, redirect};

use super::history::VisitOutcome;
use super::page::Page;

/// Timeout for a connection. The address of a stopped container does not refuse connections, but
/// ignores them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after a connection has failed.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Delay before a retry after the page "Waiting for the store". It equals the shortest delay with
/// which that page's script retries.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The settings of all HTTP clients of a run.
pub(super) fn http_client_builder() -> ClientBuilder {
    Client::builder()
        .no_proxy()
        .redirect(redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
}

/// A browser during one visit.
pub(super) struct Browser<'a> {
    http: &'a Client,
    home_url: &'a Url,
    pub(super) connection_failures: u32,
    /// How often the web app has responded with the page "Waiting for the store".
    pub(super) outage_pages: u32,
    /// Why the visit has not ended yet.
    pub(super) waiting_reason: String,
}

impl<'a> Browser<'a> {
    pub(super) fn new(http: &'a Client, home_url: &'a Url) -> Browser<'a> {
        Browser {
            http,
            home_url,
            connection_failures: 0,
            outage_pages: 0,
            waiting_reason: "no response".to_owned(),
        }
    }

    /// Registers a name, however long that takes.
    pub(super) async fn register(&mut self, name: &str) -> VisitOutcome {
        let form = self.open(self.home_url).await;
        let action = self.resolve_link(form.form_action().as_deref());
        let (StatusCode::OK, Some(action)) = (form.status, action) else {
            return error_page("opening the form", &form);
        };

        let response = self.submit(action, name).await;
        let location = self.resolve_link(response.location.as_deref());
        match (response.status, location, response.conflicting_entry()) {
            (StatusCode::SEE_OTHER, Some(location), _) => {
                self.read_confirmation(&location, name).await
            }
            // The name is already registered, and the page shows that earlier registration.
            (StatusCode::CONFLICT, _, Some(earlier)) => VisitOutcome::Taken(earlier.registered_at),
            _ => error_page("sending the form", &response),
        }
    }

    async fn read_confirmation(&mut self, location: &Url, name: &str) -> VisitOutcome {
        let page = self.open(location).await;
        if page.status != StatusCode::OK {
            return error_page("opening the confirmation", &page);
        }
        match page.confirmation() {
            Some(entry) if entry.name == name => VisitOutcome::Confirmed(entry.registered_at),
            _ => VisitOutcome::ConfirmationMissing,
        }
    }

    /// Loads a page, and retries after connection failures and outages of the store.
    async fn open(&mut self, url: &Url) -> Page {
        loop {
            if let Some(page) = self.try_request(self.http.get(url.clone())).await
                && !page.is_outage()
            {
                return page;
            }
        }
    }

    /// Sends the form until there is a final response. In the URL, the parameter `ticket` is an
    /// idempotency key, and `unsure` tells the web app that an earlier attempt may have succeeded.
    async fn submit(&mut self, mut action: Url, name: &str) -> Page {
        // Up to release 0.1.4, the form's URL has no ticket, because the page's script adds it.
        add_query_if_missing(
            &mut action,
            "ticket",
            &format!("{:032x}", rand::random::<u128>()),
        );
        let origin = self.home_url.origin().ascii_serialization();

        loop {
            let request = self
                .http
                .post(action.clone())
                .header(header::ORIGIN, &origin);
            match self.try_request(request.form(&[("name", name)])).await {
                // The page "Waiting for the store" has a form with the URL for the next attempt.
                Some(page) if page.is_outage() => {
                    action = self
                        .resolve_link(page.form_action().as_deref())
                        .unwrap_or(action)
                }
                Some(page) => return page,
                None => add_query_if_missing(&mut action, "unsure", "1"),
            }
        }
    }

    /// Sends a request once, and pauses if it must be repeated. `None` if the connection failed.
    async fn try_request(&mut self, request: RequestBuilder) -> Option<Page> {
        let response = Page::navigate(request).await;
        match &response {
            Ok(page) if page.is_outage() => {
                self.outage_pages += 1;
                self.waiting_reason = "the web app is waiting for the store".to_owned();
                tokio::time::sleep(OUTAGE_RETRY_DELAY).await;
            }
            Ok(_) => {}
            Err(error) => {
                self.connection_failures += 1;
                self.waiting_reason = format_with_causes(error);
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
        }
        response.ok()
    }

    /// The target of a link, unless it leaves the site.
    fn resolve_link(&self, link: Option<&str>) -> Option<Url> {
        self.home_url
            .join(link?)
            .ok()
            .filter(|url| url.origin() == self.home_url.origin())
    }
}

fn add_query_if_missing(url: &mut Url, parameter: &str, value: &str) {
    if !url.query_pairs().any(|(name, _)| name == parameter) {
        url.query_pairs_mut().append_pair(parameter, value);
    }
}

fn error_page(step: &str, page: &Page) -> VisitOutcome {
    VisitOutcome::ErrorPage(format!("{step} returned {}", page.describe()))
}
