//! The HTML pages. They work without JavaScript, and askama escapes all text.
//!
//! Visitors register names, and an `Entry` is a registered name. A `Submission` identifies one
//! submission of the form across its retries: `ticket` in the URL is its idempotency key, and
//! `unsure` says that an earlier attempt may have stored the name. A `Problem` is the error of a
//! request.

use crate::app::{App, PAGE_LEN, RegisteredName, parse_name};
use crate::assets::{ICON_PATH, script_link, style_link};
use crate::clock::format_age;
use crate::cursor::Cursor;
use crate::list::{self, Page};
use crate::problem::Problem;
use crate::registry::StoreError;
use crate::search::search;
use crate::submission::Submission;
use crate::urls::{name_page_path, parse_fields, parse_form, percent_encode};
use crate::visit::Visit;
use crate::{body, clock::Clock};
use askama::Template;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request};
use axum::response::{Html, IntoResponse, Redirect, Response};
use http::{HeaderMap, StatusCode, Uri, header};
use kv_names::{Entry, Name, check_scripts, rfc3339};
use kv_proto::origin;
use std::sync::Arc;

/// The common parts of all pages.
struct PageLayout<'a> {
    host: &'a str,
    /// What precedes the path in every link.
    prefix: &'a str,
    // The URLs of the assets.
    style: String,
    script: String,
    icon: String,
    has_console: bool,
    /// The server's time, from which the script computes ages. The visitor's clock may be wrong.
    now: String,
}

/// The registration form: the content of its field, and the error message for it.
#[derive(Default)]
struct RegistrationForm {
    input: String,
    error: Option<String>,
    /// The earlier submission that the form retries, if any.
    submission: Option<Submission>,
    /// Whether the visitor came for something else, so that the field must not take the focus.
    skips_autofocus: bool,
    /// Whether the page confirms a name. The field then refers to the confirmation, so that screen
    /// readers, which start at the focused field, read it out.
    has_confirmation: bool,
}

impl RegistrationForm {
    fn prefilled(name: &Name) -> RegistrationForm {
        RegistrationForm {
            input: name.display_name().to_owned(),
            ..RegistrationForm::default()
        }
    }

    /// The URL to which the form is sent. It retries `submission`, or else starts a new one.
    fn action(&self) -> String {
        self.submission
            .unwrap_or_else(Submission::random)
            .form_action()
    }
}

/// An entry, formatted for display.
struct EntryRow {
    name: String,
    href: String,
    registered_at: String,
    age: String,
    host: String,
}

#[derive(Template)]
#[template(path = "list.html")]
struct ListPage<'a> {
    layout: PageLayout<'a>,
    form: RegistrationForm,
    /// The entry whose registration the page confirms.
    confirmed: Option<EntryRow>,
    /// The storage node that confirmed it.
    node: Option<String>,
    /// Whether this is the first page, with the newest names.
    is_first_page: bool,
    /// Whether the number of names has reached its limit.
    is_closed: bool,
    /// The revision at which the list was read. The script asks for the changes after it.
    revision: i64,
    /// The number of names; `None` if there are none, or if this is not the first page.
    total: Option<u64>,
    /// `total`, formatted for display.
    formatted_total: String,
    rows: Vec<EntryRow>,
    /// The links to the adjacent pages, if they exist.
    newer: Option<String>,
    older: Option<String>,
}

/// Only the rows of a list.
#[derive(Template)]
#[template(path = "_rows.html")]
struct RowsFragment {
    rows: Vec<EntryRow>,
}

#[derive(Template)]
#[template(path = "entry.html")]
struct EntryPage<'a> {
    layout: PageLayout<'a>,
    /// What was looked up.
    name: &'a str,
    /// Its entry; `None` if it is not registered.
    exact: Option<EntryRow>,
    /// Whether the site would reject the name, because it is blocked or mixes scripts.
    is_blocked: bool,
    /// Whether the number of names has reached its limit.
    is_closed: bool,
    /// Other names that begin with it.
    rows: Vec<EntryRow>,
    has_more: bool,
    revision: i64,
    form: RegistrationForm,
}

#[derive(Template)]
#[template(path = "outage.html")]
struct OutagePage<'a> {
    layout: PageLayout<'a>,
    /// Why the store has rejected the request, if it answers but has reached a limit.
    limit_message: Option<String>,
    /// The registration that waits for the store.
    submission: Option<Submission>,
    form: Option<RegistrationForm>,
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage<'a> {
    layout: PageLayout<'a>,
    title: String,
    text: String,
    /// The existing entry, if the name is taken.
    existing: Option<EntryRow>,
    /// The form for another attempt.
    form: Option<RegistrationForm>,
}

impl Visit {
    fn page_layout(&self) -> PageLayout<'_> {
        PageLayout {
            host: &self.app.host,
            prefix: &self.prefix,
            style: self.link(&style_link()),
            script: self.link(&script_link()),
            icon: self.link(ICON_PATH),
            has_console: self.app.console_url.is_some(),
            now: rfc3339(self.app.clock.now()),
        }
    }

    fn entry_row(&self, entry: Entry) -> EntryRow {
        EntryRow::new(entry, &self.app, &self.prefix)
    }
}

impl EntryRow {
    fn new(entry: Entry, app: &App, prefix: &str) -> EntryRow {
        let Entry {
            name,
            registered_at,
            host,
        } = entry;
        EntryRow {
            href: format!("{prefix}/names/{}", percent_encode(&name)),
            registered_at: rfc3339(registered_at),
            age: format_age(app.clock.now(), registered_at),
            name,
            host,
        }
    }
}

fn render(status: StatusCode, page: &impl Template) -> Response {
    match page.render() {
        Ok(html) => (status, Html(html)).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot render a page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Renders entries as rows of the list, without a prefix in their links.
pub(crate) fn render_rows(app: &App, entries: &[Entry]) -> String {
    let prefix = "";
    let rows = entries
        .iter()
        .map(|entry| EntryRow::new(entry.clone(), app, prefix))
        .collect();
    RowsFragment { rows }.render().unwrap_or_else(|error| {
        tracing::error!(%error, "cannot render rows");
        String::new()
    })
}

fn response_or_problem(visit: &Visit, result: Result<Response, Problem>) -> Response {
    result.unwrap_or_else(|error| problem_response(visit, &error))
}

/// `GET /`
pub(crate) async fn home(visit: Visit, uri: Uri) -> Response {
    let page = try_home(&visit, &uri).await;
    page.unwrap_or_else(|error| {
        problem_response_with_form(&visit, &error, Some(RegistrationForm::default()))
    })
}

async fn try_home(visit: &Visit, uri: &Uri) -> Result<Response, Problem> {
    let mut cursor = None;
    // After a registration, the redirect passes the name and the storage node that confirmed it.
    let mut registered_name = None;
    let mut node_id = None;
    // Other sites can add parameters to links, so unknown ones are ignored.
    for (field, value) in
        parse_form(uri.query().unwrap_or_default().as_bytes()).map_err(Problem::BadQuery)?
    {
        match field.as_str() {
            "cursor" => cursor = Some(Cursor::decode(&value)?),
            "registered" => registered_name = Name::parse(&value).ok(),
            "node" => node_id = u64::from_str_radix(&value, 16).ok(),
            _ => {}
        }
    }

    let page = match cursor {
        None => visit.app.first_page.read(&visit.app.registry).await,
        Some(_) => list::read_page(&visit.app.registry, cursor, PAGE_LEN)
            .await
            .map(Arc::new),
    };
    let Page {
        ref entries,
        newer,
        older,
        total,
        unlisted_keys,
        revision,
    } = *page.map_err(Problem::read_failed)?;

    let confirmed = match registered_name {
        Some(name) => confirmation_row(visit, &name).await?,
        None => None,
    };
    let node = match node_id {
        Some(id) if confirmed.is_some() => Some(visit.app.registry.node_name(id).await),
        _ => None,
    };

    let link = |cursor: Cursor| visit.link(&format!("/?cursor={}", cursor.encode()));
    // Only the first page has a `total`.
    let is_first_page = total.is_some();
    let listed_total = total.map(|total| total.saturating_sub(unlisted_keys));
    let page = ListPage {
        layout: visit.page_layout(),
        form: RegistrationForm {
            skips_autofocus: !is_first_page,
            has_confirmation: confirmed.is_some(),
            ..RegistrationForm::default()
        },
        confirmed,
        node,
        is_first_page,
        is_closed: total.is_some_and(|total| visit.app.is_closed_at(total)),
        revision,
        formatted_total: group_digits(listed_total.unwrap_or(0)),
        total: listed_total.filter(|total| *total > 0),
        rows: entries
            .iter()
            .map(|entry| visit.entry_row(entry.clone()))
            .collect(),
        newer: newer.map(link),
        older: older.map(link),
    };
    Ok(render(StatusCode::OK, &page))
}

/// Looks up the name to confirm, because `?registered=` alone does not prove that it is registered.
/// An outage fails the page, whereas other errors only leave out the confirmation.
async fn confirmation_row(visit: &Visit, name: &Name) -> Result<Option<EntryRow>, Problem> {
    match visit.app.registry.lookup(name).await {
        Ok(entry) => Ok(entry.map(|entry| visit.entry_row(entry))),
        Err(error) if error.is_outage() => Err(Problem::read_failed(error)),
        Err(_) => Ok(None),
    }
}

/// `POST /names`
pub(crate) async fn register(visit: Visit, request: Request) -> Response {
    response_or_problem(&visit, try_register(&visit, request).await)
}

/// Answers `POST /names` on an overloaded instance. The page keeps the name and the ticket for
/// another attempt.
pub(crate) async fn reject_as_busy(visit: &Visit, request: Request) -> Response {
    let form = read_form(request)
        .await
        .ok()
        .map(|(input, submission)| RegistrationForm {
            input,
            submission: Some(submission),
            ..RegistrationForm::default()
        });
    problem_response_with_form(visit, &Problem::Busy, form)
}

async fn read_form(request: Request) -> Result<(String, Submission), Problem> {
    let submission = Submission::from_query(request.uri().query().unwrap_or_default());
    let body = body::read(request, "application/x-www-form-urlencoded").await?;
    let [input] = parse_fields(&body, ["name"]).map_err(Problem::BadForm)?;
    Ok((input.unwrap_or_default(), submission))
}

async fn try_register(visit: &Visit, request: Request) -> Result<Response, Problem> {
    let (input, submission) = read_form(request).await?;
    let RegisteredName { name, node_id, .. } = visit.app.register(&input, submission).await?;
    let node_param = node_id
        .map(|id| format!("&node={id:x}"))
        .unwrap_or_default();
    let name = percent_encode(name.display_name());
    Ok(redirect(visit, &format!("/?registered={name}{node_param}")))
}

fn redirect(visit: &Visit, path: &str) -> Response {
    Redirect::to(&visit.link(path)).into_response()
}

/// `GET /names?name=…`: the target of the lookup form.
pub(crate) async fn redirect_to_name(visit: Visit, uri: Uri) -> Response {
    response_or_problem(&visit, try_redirect_to_name(&visit, &uri))
}

fn try_redirect_to_name(visit: &Visit, uri: &Uri) -> Result<Response, Problem> {
    let query = uri.query().unwrap_or_default().as_bytes();
    // After a failed `POST /names`, the address bar shows the form's URL. Opening that URL must
    // work, so its parameters are accepted and ignored. `quorate-resend` is meant for the balancer.
    let [input, ..] = parse_fields(query, ["name", "ticket", "unsure", "quorate-resend"])
        .map_err(Problem::BadQuery)?;
    let Some(input) = input else {
        return Ok(redirect(visit, "/"));
    };

    let name = parse_name(&input)?;
    Ok(redirect(visit, &name_page_path(&name)))
}

/// `GET /console`: leads to the console of the cluster.
pub(crate) async fn redirect_to_console(visit: Visit, uri: Uri, headers: HeaderMap) -> Response {
    let Some(address) = &visit.app.console_url else {
        return problem_response(&visit, &Problem::NoSuchPage);
    };

    // A URL without a host, such as `http://:2379`, gets the host that the browser has asked for.
    let address = match address.split_once("://:") {
        Some((scheme, rest)) => format!("{scheme}://{}:{rest}", origin::host(&uri, &headers)),
        None => address.clone(),
    };
    // `Redirect` would refuse an address that is not ASCII.
    let location = [(header::LOCATION, address.into_bytes())];
    (StatusCode::SEE_OTHER, location).into_response()
}

/// `GET /names/{name}`
pub(crate) async fn lookup(visit: Visit, name: Result<Path<String>, PathRejection>) -> Response {
    response_or_problem(&visit, try_lookup(&visit, name).await)
}

async fn try_lookup(
    visit: &Visit,
    name: Result<Path<String>, PathRejection>,
) -> Result<Response, Problem> {
    let name = parse_name(&name.map_err(|_| Problem::BadPath)?)?;
    let matches = search(&visit.app.registry, &name, PAGE_LEN)
        .await
        .map_err(Problem::read_failed)?;

    let status = match matches.exact {
        Some(_) => StatusCode::OK,
        None => StatusCode::NOT_FOUND,
    };
    let page = EntryPage {
        layout: visit.page_layout(),
        name: name.display_name(),
        exact: matches.exact.map(|entry| visit.entry_row(entry)),
        rows: matches
            .others
            .into_iter()
            .map(|entry| visit.entry_row(entry))
            .collect(),
        is_blocked: matches.is_blocked || (visit.app.is_public && check_scripts(&name).is_err()),
        is_closed: visit.app.is_closed().await.map_err(Problem::read_failed)?,
        has_more: matches.has_more,
        revision: matches.revision,
        form: RegistrationForm {
            skips_autofocus: true,
            ..RegistrationForm::prefilled(&name)
        },
    };
    Ok(render(status, &page))
}

/// The error page for a failed request.
pub(crate) fn problem_response(visit: &Visit, problem: &Problem) -> Response {
    problem_response_with_form(visit, problem, retry_form(problem))
}

/// The form for another attempt, with what was typed.
fn retry_form(problem: &Problem) -> Option<RegistrationForm> {
    match problem {
        Problem::InvalidName { input, reason } => Some(RegistrationForm {
            input: input.clone(),
            error: Some(to_sentence(&reason.to_string())),
            ..RegistrationForm::default()
        }),
        Problem::Taken { name, .. } | Problem::Blocked { name } => {
            Some(RegistrationForm::prefilled(name))
        }
        Problem::Closed { name, submission } => Some(RegistrationForm {
            submission: Some(*submission),
            ..RegistrationForm::prefilled(name)
        }),
        Problem::Store { registration, .. } => {
            registration
                .as_deref()
                .map(|(name, submission)| RegistrationForm {
                    submission: Some(*submission),
                    ..RegistrationForm::prefilled(name)
                })
        }
        _ => None,
    }
}

fn problem_response_with_form(
    visit: &Visit,
    problem: &Problem,
    form: Option<RegistrationForm>,
) -> Response {
    let (status, _) = problem.status_and_code();
    let layout = visit.page_layout();

    let mut response = if let Problem::Store { error, .. } = problem
        && error.is_outage()
    {
        let limit_message = match error {
            StoreError::Exhausted(message) if visit.app.is_public => {
                tracing::warn!(reason = message, "the store has reached a limit");
                Some("it is full or busy".to_owned())
            }
            StoreError::Exhausted(message) => Some(message.clone()),
            _ => None,
        };
        let submission = form.as_ref().and_then(|form| form.submission);
        render(
            status,
            &OutagePage {
                layout,
                limit_message,
                submission,
                form,
            },
        )
    } else {
        let (title, text) = title_and_text(problem, visit.app.is_public);
        let existing = match problem {
            Problem::Taken { existing, .. } => Some(visit.entry_row((**existing).clone())),
            _ => None,
        };
        let page = ProblemPage {
            layout,
            title,
            text,
            existing,
            form,
        };
        render(status, &page)
    };

    if let Some(seconds) = problem.retry_after_s() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

/// Title and text of a problem's page.
fn title_and_text(problem: &Problem, is_public: bool) -> (String, String) {
    let with_message = |title: &str| (title.to_owned(), to_sentence(&problem.message(is_public)));
    match problem {
        // These two pages need no text, because they show the field's error or the existing entry.
        Problem::InvalidName { .. } => ("Invalid name".to_owned(), String::new()),
        Problem::Taken { name, .. } => {
            (format!("“{}” is taken", name.display_name()), String::new())
        }
        Problem::Blocked { name } => (
            format!("“{}” is not available", name.display_name()),
            "This site does not accept this name. Try another one.".to_owned(),
        ),
        Problem::Closed { submission, .. } => {
            let outcome = if submission.may_be_stored {
                "Your name is not in it now. If an earlier attempt is still on its way, it may yet appear."
            } else {
                "Your name was not stored."
            };
            let text = format!("The list is full. {outcome}");
            ("Registration is closed".to_owned(), text)
        }
        Problem::Store {
            error: StoreError::Refused(_),
            ..
        } => with_message("Rejected by the store"),
        Problem::Store {
            error: StoreError::Corrupt(_),
            ..
        } => with_message("Unreadable entry"),
        Problem::NoSuchPage => with_message("Page not found"),
        Problem::MethodNotAllowed => with_message("Method not allowed"),
        Problem::Busy => with_message("Too busy"),
        Problem::CrossSite => with_message("Request from another site"),
        _ => with_message("Invalid request"),
    }
}

/// A number with its digits in groups of three: `20,000`.
fn group_digits(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", group_digits(number / 1000), number % 1000),
    }
}

/// A message as a sentence: `a name needs …` becomes `A name needs ….`
fn to_sentence(message: &str) -> String {
    let mut chars = message.chars();
    match chars.next() {
        Some(first) => format!("{}{}.", first.to_uppercase(), chars.as_str()),
        None => String::new(),
    }
}
