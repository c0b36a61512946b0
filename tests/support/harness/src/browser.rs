//! A simulated user of the sample web app, in which users register their names. It opens the page,
//! fills in and submits the form, and follows the redirect.

use std::time::{Duration, Instant};

use super::{http_client, http_client_builder};

/// Timeout for loading a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// For how long a page that waits for the store is reloaded. It only ends a test that hangs.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause before the page reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// How an attempt to register a name ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The page confirmed it.
    Registered,
    /// The name is already registered.
    Taken,
    /// An error, after which a user would try again. The name may have been stored.
    TryAgain(String),
}

/// A browser for one site.
pub struct Browser {
    site: String,
    http: reqwest::Client,
}

struct Form {
    action: String,
    field_name: String,
}

impl Browser {
    /// A browser for `http://host:port`.
    pub fn new(site: String) -> Browser {
        let http = http_client_builder()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(PAGE_TIMEOUT)
            .build()
            .unwrap();
        Browser { site, http }
    }

    /// The page at a path: status and HTML.
    pub async fn page(&self, path: &str) -> Result<(u16, String), String> {
        let response = self
            .http
            .get(format!("{}{path}", self.site))
            .send()
            .await
            .map_err(|error| format!("{error:?}"))?;
        let status = response.status().as_u16();
        Ok((
            status,
            response
                .text()
                .await
                .map_err(|error| format!("{error:?}"))?,
        ))
    }

    /// Like [`Browser::page`], but reloads while the web app responds with the page that asks the
    /// browser to wait for the store. On a busy machine, that happens even without any fault.
    async fn load_page_with_retries(&self, path: &str) -> Result<(u16, String), String> {
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        loop {
            let (status, html) = self.page(path).await?;
            let is_waiting = matches!(status, 503 | 504) && html.contains("http-equiv=\"refresh\"");
            if !is_waiting || Instant::now() >= deadline {
                return Ok((status, html));
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Registers a name through the page's form.
    pub async fn register(&self, name: &str) -> Outcome {
        match self.try_register(name).await {
            Ok(outcome) => outcome,
            Err(problem) => Outcome::TryAgain(problem),
        }
    }

    async fn try_register(&self, name: &str) -> Result<Outcome, String> {
        let (status, html) = self.load_page_with_retries("/").await?;
        if status != 200 {
            return Err(format!("the page has status {status}"));
        }

        let form = find_post_form(&html);
        let request = self
            .http
            .post(format!("{}{}", self.site, form.action))
            .form(&[(form.field_name.as_str(), name)]);
        let response = request.send().await.map_err(|error| format!("{error:?}"))?;
        match response.status().as_u16() {
            303 => {}
            409 => return Ok(Outcome::Taken),
            status => {
                return Err(format!(
                    "the form was answered with {status}: {}",
                    response.text().await.unwrap_or_default()
                ));
            }
        }

        let location = response.headers()["location"].to_str().unwrap().to_owned();
        let (status, html) = self.load_page_with_retries(&location).await?;
        let notice = html
            .split("role=\"status\"")
            .nth(1)
            .and_then(|rest| rest.split("</p>").next());
        let is_confirmed = notice.is_some_and(|text| {
            text.contains(&format!("<bdi>{name}</bdi>")) && text.contains("is registered")
        });
        if status == 200 && is_confirmed {
            return Ok(Outcome::Registered);
        }
        Err(format!("no confirmation at {location}: {status} {html}"))
    }

    /// All names that the pages list, newest first.
    pub async fn names(&self) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        let mut path = "/api/names?limit=100".to_owned();
        loop {
            let (status, text) = self.page(&path).await?;
            if status != 200 {
                return Err(format!("{path} has status {status}: {text}"));
            }

            let list: serde_json::Value =
                serde_json::from_str(&text).map_err(|error| error.to_string())?;
            let entries = list["names"].as_array().ok_or("no names in the response")?;
            names.extend(
                entries
                    .iter()
                    .filter_map(|entry| entry["name"].as_str())
                    .map(str::to_owned),
            );

            match list["next"].as_str() {
                Some(cursor) => path = format!("/api/names?limit=100&cursor={cursor}"),
                None => return Ok(names),
            }
        }
    }
}

/// Does the same as the page's script: receives names that are registered after the page was
/// loaded, and resumes after a lost connection with the last event.
pub struct Listener {
    browser: Browser,
    http: reqwest::Client,
    /// The revision of the page, or of the last event.
    last_event_id: String,
    /// The open event stream, and its text that has not been parsed yet.
    stream: Option<(reqwest::Response, String)>,
}

impl Browser {
    /// Opens the front page and listens for new names.
    pub async fn listen(&self) -> Listener {
        let mut listener = Listener {
            browser: Browser::new(self.site.clone()),
            // Without a timeout, because the response never ends.
            http: http_client(),
            last_event_id: self.front_page_revision().await.unwrap(),
            stream: None,
        };
        listener.connect().await.unwrap();
        listener
    }

    /// The store revision at which the front page was rendered. Fails unless the page contains the
    /// script for live updates.
    async fn front_page_revision(&self) -> Result<String, String> {
        let (status, html) = self.page("/").await?;
        let value = html
            .split("data-revision=\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next());
        match value {
            Some(revision) if html.contains("<script src=\"/assets/live.js") => {
                Ok(revision.to_owned())
            }
            _ => Err(format!(
                "{status}: the page does not listen for new names:\n{html}"
            )),
        }
    }
}

/// A server-sent event of the web app.
enum PageEvent {
    /// These names were registered.
    Names(Vec<String>),
    /// The web app cannot deliver some earlier events.
    Missed,
}

impl Listener {
    async fn connect(&mut self) -> Result<(), String> {
        let url = format!("{}/events", self.browser.site);
        let request = self
            .http
            .get(url)
            .header("last-event-id", &self.last_event_id);
        let response = request.send().await.map_err(|error| format!("{error:?}"))?;
        if response.status() != 200 {
            return Err(format!("/events has status {}", response.status()));
        }

        assert_eq!(response.headers()["content-type"], "text/event-stream");
        self.stream = Some((response, String::new()));
        Ok(())
    }

    /// The names in the next event. Reconnects as often as necessary.
    pub async fn next(&mut self) -> Vec<String> {
        loop {
            match self.parse_next_event() {
                Some(PageEvent::Names(names)) if !names.is_empty() => return names,
                // After missed events, the page reloads the list and continues from there.
                Some(PageEvent::Missed | PageEvent::Names(_)) => {
                    self.stream = None;
                    self.last_event_id = self.browser.front_page_revision().await.unwrap();
                }
                None => {}
            }

            let chunk = match &mut self.stream {
                Some((response, _)) => response.chunk().await,
                None => Ok(None),
            };
            match (chunk, &mut self.stream) {
                (Ok(Some(bytes)), Some((_, text))) => {
                    text.push_str(std::str::from_utf8(&bytes).unwrap())
                }
                // The stream has ended, has failed, or is not open.
                _ => {
                    self.stream = None;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    let _ = self.connect().await;
                }
            }
        }
    }

    /// Parses the next event from the received data. Returns `None` if more data are needed.
    fn parse_next_event(&mut self) -> Option<PageEvent> {
        let (_, text) = self.stream.as_mut()?;
        while let Some((event, rest)) = text.split_once("\n\n") {
            let event = event.to_owned();
            let rest = rest.to_owned();
            *text = rest;

            let field_values = |field: &str| {
                let lines = event.lines().filter_map(|line| line.split_once(": "));
                lines
                    .filter(|(name, _)| *name == field)
                    .map(|(_, value)| value)
                    .collect::<Vec<_>>()
            };

            if field_values("event") == ["missed"] {
                return Some(PageEvent::Missed);
            }
            if field_values("event") == ["names"] {
                self.last_event_id = field_values("id").concat();
                // The data are rows of an HTML table.
                let rows = field_values("data").join("\n");
                let names = rows.split("<td class=\"name\">").skip(1);
                let names =
                    names.filter_map(|cell| cell.split("<bdi>").nth(1)?.split("</bdi>").next());
                return Some(PageEvent::Names(names.map(str::to_owned).collect()));
            }
        }
        None
    }
}

/// Finds the form that is submitted with POST, and returns its URL and the name of its text field.
fn find_post_form(html: &str) -> Form {
    let form = html
        .split("<form")
        .skip(1)
        .map(|rest| rest.split("</form>").next().unwrap_or(rest))
        .find(|form| {
            attribute(form, "method").is_some_and(|method| method.eq_ignore_ascii_case("post"))
        })
        .unwrap_or_else(|| panic!("the page has no form to post:\n{html}"));
    let input = form
        .split("<input")
        .nth(1)
        .unwrap_or_else(|| panic!("the form has no field:\n{form}"));

    Form {
        action: attribute(form, "action").expect("the form has an action"),
        field_name: attribute(input, "name").expect("the field has a name"),
    }
}

/// The value of an attribute in the first tag of the text.
fn attribute(text: &str, name: &str) -> Option<String> {
    let tag = text.split('>').next()?;
    let value = tag.split(&format!(" {name}=\"")).nth(1)?;
    Some(value.split('"').next()?.to_owned())
}
