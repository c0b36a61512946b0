//! Reads the web app's pages. Their text is escaped, so a name cannot imitate the markup that is
//! searched for here.

use reqwest::{RequestBuilder, StatusCode, header};

use super::history::NameEntry;

/// How much of an unexpected page is quoted, in characters.
const QUOTED_CHARS_MAX: usize = 160;

/// A complete response.
pub(super) struct Page {
    pub(super) status: StatusCode,
    pub(super) location: Option<String>,
    html: String,
}

impl Page {
    /// Sends a request as a browser does when it opens a page. The balancer recognizes such
    /// requests by this header, and has a separate round robin for them.
    pub(super) async fn navigate(request: RequestBuilder) -> reqwest::Result<Page> {
        Page::fetch(request.header(header::UPGRADE_INSECURE_REQUESTS, "1")).await
    }

    /// Sends a request as a page's script does.
    pub(super) async fn fetch(request: RequestBuilder) -> reqwest::Result<Page> {
        let response = request.header(header::ACCEPT, "text/html").send().await?;
        let location = response.headers().get(header::LOCATION);
        Ok(Page {
            status: response.status(),
            location: location
                .and_then(|value| value.to_str().ok())
                .map(str::to_owned),
            html: response.text().await?,
        })
    }

    /// Whether this is the page "Waiting for the store", which the web app shows while the store is
    /// unavailable.
    pub(super) fn is_outage(&self) -> bool {
        self.html.contains("id=\"outage\"")
    }

    /// The address to which the registration form is sent.
    pub(super) fn form_action(&self) -> Option<String> {
        let form = text_between(&self.html, "method=\"post\"", ">")?;
        let action = text_between(form, "action=\"", "\"")?;
        Some(action.replace("&#38;", "&").replace("&amp;", "&"))
    }

    /// The new entry on the page that confirms a registration.
    pub(super) fn confirmation(&self) -> Option<NameEntry> {
        parse_entry(text_between(&self.html, "id=\"confirmation\"", "</p>")?)
    }

    /// The existing entry on the page for a name that is taken.
    pub(super) fn conflicting_entry(&self) -> Option<NameEntry> {
        parse_entry(text_between(&self.html, "<a class=\"name\"", "</p>")?)
    }

    /// The host name of the web app that served the page.
    pub(super) fn host(&self) -> Option<&str> {
        text_between(
            text_between(&self.html, "class=\"host\"", "</p>")?,
            "<strong>",
            "<",
        )
    }

    /// The revision at which the list was read.
    pub(super) fn revision(&self) -> Option<u64> {
        text_between(&self.html, "data-revision=\"", "\"")?
            .parse()
            .ok()
    }

    pub(super) fn rows(&self) -> Vec<NameEntry> {
        parse_rows(&self.html)
    }

    /// Whether the list continues on another page.
    pub(super) fn has_older_names(&self) -> bool {
        self.html.contains("rel=\"next\"")
    }

    /// The status and the beginning of the text, in one line.
    pub(super) fn describe(&self) -> String {
        let content = self
            .html
            .find("<h1")
            .map_or(&*self.html, |start| &self.html[start..]);
        // Strip the tags.
        let texts = content
            .split('<')
            .map(|part| part.split_once('>').map_or(part, |(_, text)| text));

        let words: Vec<&str> = texts.flat_map(str::split_whitespace).collect();
        let text: String = words.join(" ").chars().take(QUOTED_CHARS_MAX).collect();
        format!("{} {text:?}", self.status)
    }
}

/// The entries in the rows of a table.
pub(super) fn parse_rows(html: &str) -> Vec<NameEntry> {
    html.split("<td class=\"name\">")
        .skip(1)
        .filter_map(parse_entry)
        .collect()
}

fn parse_entry(html: &str) -> Option<NameEntry> {
    Some(NameEntry {
        name: text_between(html, "<bdi>", "</bdi>")?.to_owned(),
        registered_at: text_between(html, "datetime=\"", "\"")?.to_owned(),
    })
}

fn text_between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, after_start) = text.split_once(start)?;
    let (between, _) = after_start.split_once(end)?;
    Some(between)
}
