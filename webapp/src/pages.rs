//! The HTML pages. They work without JavaScript, and askama escapes all text.

use crate::app::{App, Registered, parse_name};
use crate::assets::{ICON_PATH, script_link, style_link};
use crate::clock::{ago, rfc3339};
use crate::entry::Entry;
use crate::keys::Cursor;
use crate::list::{self, Page};
use crate::name::Name;
use crate::problem::Problem;
use crate::registry::StoreError;
use crate::search::search;
use crate::submission::Submission;
use crate::urls::{encode, fields, name_page, parse_form};
use crate::{body, clock::Clock};
use askama::Template;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::response::{Html, IntoResponse, Redirect, Response};
use http::{HeaderMap, StatusCode, Uri, header};
use kv_proto::origin;
use std::sync::Arc;

/// Names per page.
const PAGE_LEN: usize = 20;

/// The common parts of all pages.
struct Shell<'a> {
    host: &'a str,
    style: String,
    script: String,
    icon: &'static str,
    has_console: bool,
    /// The script counts ages from here, because the visitor's clock may be wrong.
    now: String,
}

/// The registration form: the content of its field, and the error message for it.
#[derive(Default)]
struct Form {
    typed: String,
    error: Option<String>,
    /// The earlier submission that the form retries, if any.
    submission: Option<Submission>,
    /// Whether the visitor came for something else, so that the field must not take the focus.
    is_secondary: bool,
    /// Whether the page confirms a name. Screen readers then read that with the field, since they
    /// start there.
    has_confirmation: bool,
}

impl Form {
    fn with(name: &Name) -> Form {
        Form {
            typed: name.shown().to_owned(),
            ..Form::default()
        }
    }

    fn action(&self) -> String {
        self.submission.unwrap_or_else(Submission::fresh).action()
    }
}

/// An entry, formatted for display.
struct Row {
    name: String,
    href: String,
    at: String,
    ago: String,
    host: String,
}

#[derive(Template)]
#[template(path = "list.html")]
struct ListPage<'a> {
    shell: Shell<'a>,
    form: Form,
    confirmed: Option<Row>,
    /// The storage node that confirmed it.
    node: Option<String>,
    is_first: bool,
    revision: i64,
    total: Option<u64>,
    /// `total`, formatted for display.
    count: String,
    rows: Vec<Row>,
    newer: Option<String>,
    older: Option<String>,
}

/// Only the rows of a list.
#[derive(Template)]
#[template(path = "_rows.html")]
struct Rows {
    rows: Vec<Row>,
}

#[derive(Template)]
#[template(path = "entry.html")]
struct EntryPage<'a> {
    shell: Shell<'a>,
    /// What was looked up.
    name: &'a str,
    exact: Option<Row>,
    /// Other names that begin with it.
    rows: Vec<Row>,
    has_more: bool,
    revision: i64,
    form: Form,
}

#[derive(Template)]
#[template(path = "outage.html")]
struct OutagePage<'a> {
    shell: Shell<'a>,
    /// The store's message, if it answers but has reached a limit.
    limit: Option<&'a str>,
    /// The registration that waits for the store.
    submission: Option<Submission>,
    form: Option<Form>,
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage<'a> {
    shell: Shell<'a>,
    title: String,
    text: String,
    /// The existing entry, if the name is taken.
    earlier: Option<Row>,
    /// The form for another attempt.
    form: Option<Form>,
}

impl App {
    fn shell(&self) -> Shell<'_> {
        Shell {
            host: &self.host,
            style: style_link(),
            script: script_link(),
            icon: ICON_PATH,
            has_console: self.console.is_some(),
            now: rfc3339(self.clock.now()),
        }
    }

    fn row(&self, entry: Entry) -> Row {
        let Entry {
            name,
            registered_at,
            host,
        } = entry;
        Row {
            href: format!("/names/{}", encode(&name)),
            at: rfc3339(registered_at),
            ago: ago(self.clock.now(), registered_at),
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

/// Renders entries as rows of the list.
pub(crate) fn rows(app: &App, entries: &[Entry]) -> String {
    let rows = entries.iter().map(|entry| app.row(entry.clone())).collect();
    Rows { rows }.render().unwrap_or_else(|error| {
        tracing::error!(%error, "cannot render rows");
        String::new()
    })
}

fn respond(app: &App, result: Result<Response, Problem>) -> Response {
    result.unwrap_or_else(|error| problem(app, &error))
}

/// `GET /`
pub(crate) async fn home(State(app): State<Arc<App>>, uri: Uri) -> Response {
    let page = try_home(&app, &uri).await;
    page.unwrap_or_else(|error| problem_with(&app, &error, Some(Form::default())))
}

async fn try_home(app: &App, uri: &Uri) -> Result<Response, Problem> {
    let mut cursor = None;
    let mut registered = None;
    let mut node = None;
    // Other sites can add parameters to links, so unknown ones are ignored.
    for (field, value) in
        parse_form(uri.query().unwrap_or_default().as_bytes()).map_err(Problem::BadQuery)?
    {
        match field.as_str() {
            "cursor" => cursor = Some(Cursor::decode(&value)?),
            "registered" => registered = Name::parse(&value).ok(),
            "node" => node = u64::from_str_radix(&value, 16).ok(),
            _ => {}
        }
    }
    let page = list::page(&app.registry, cursor, PAGE_LEN).await;
    let Page {
        entries,
        newer,
        older,
        total,
        revision,
    } = page.map_err(Problem::reading)?;
    let confirmed = match registered {
        Some(name) => confirm(app, &name).await?,
        None => None,
    };
    let node = match node {
        Some(id) if confirmed.is_some() => Some(app.registry.node_name(id).await),
        _ => None,
    };
    let link = |cursor: Cursor| format!("/?cursor={}", cursor.encode());
    let page = ListPage {
        shell: app.shell(),
        form: Form {
            is_secondary: total.is_none(),
            has_confirmation: confirmed.is_some(),
            ..Form::default()
        },
        confirmed,
        node,
        is_first: total.is_some(),
        revision,
        count: grouped(total.unwrap_or(0)),
        total: total.filter(|total| *total > 0),
        rows: entries.into_iter().map(|entry| app.row(entry)).collect(),
        newer: newer.map(link),
        older: older.map(link),
    };
    Ok(render(StatusCode::OK, &page))
}

/// Anybody can create a link to a confirmation, so the name must exist in the store.
async fn confirm(app: &App, name: &Name) -> Result<Option<Row>, Problem> {
    match app.registry.lookup(name).await {
        Ok(entry) => Ok(entry.map(|entry| app.row(entry))),
        Err(error) if error.is_outage() => Err(Problem::reading(error)),
        Err(_) => Ok(None),
    }
}

/// `POST /names`
pub(crate) async fn register(State(app): State<Arc<App>>, request: Request) -> Response {
    respond(&app, try_register(&app, request).await)
}

/// Answers `POST /names` on an overloaded instance. The page keeps the name and the ticket for
/// another attempt.
pub(crate) async fn reject_as_busy(app: &App, request: Request) -> Response {
    let form = read_form(request)
        .await
        .ok()
        .map(|(typed, submission)| Form {
            typed,
            submission: Some(submission),
            ..Form::default()
        });
    problem_with(app, &Problem::Busy, form)
}

async fn read_form(request: Request) -> Result<(String, Submission), Problem> {
    let submission = Submission::of_query(request.uri().query().unwrap_or_default());
    let body = body::read(request, "application/x-www-form-urlencoded").await?;
    let [typed] = fields(&body, ["name"]).map_err(Problem::BadForm)?;
    Ok((typed.unwrap_or_default(), submission))
}

async fn try_register(app: &App, request: Request) -> Result<Response, Problem> {
    let (typed, submission) = read_form(request).await?;
    let Registered { name, node, .. } = app.register(&typed, submission).await?;
    let node = node.map(|id| format!("&node={id:x}")).unwrap_or_default();
    Ok(Redirect::to(&format!("/?registered={}{node}", encode(name.shown()))).into_response())
}

/// `GET /names?name=…`: the target of the lookup form.
pub(crate) async fn find(State(app): State<Arc<App>>, uri: Uri) -> Response {
    respond(&app, try_find(&uri))
}

fn try_find(uri: &Uri) -> Result<Response, Problem> {
    let query = uri.query().unwrap_or_default().as_bytes();
    // A form that was not accepted leaves its submission in the address bar.
    let [typed, ..] =
        fields(query, ["name", "ticket", "unsure", "quorate-resend"]).map_err(Problem::BadQuery)?;
    let Some(typed) = typed else {
        return Ok(Redirect::to("/").into_response());
    };
    let name = parse_name(&typed)?;
    Ok(Redirect::to(&name_page(&name)).into_response())
}

/// `GET /console`: leads to the console of the cluster.
pub(crate) async fn console(State(app): State<Arc<App>>, uri: Uri, headers: HeaderMap) -> Response {
    let Some(address) = &app.console else {
        return problem(&app, &Problem::NoSuchPage);
    };
    let address = match address.split_once("://:") {
        Some((scheme, rest)) => format!("{scheme}://{}:{rest}", origin::host(&uri, &headers)),
        None => address.clone(),
    };
    Redirect::to(&address).into_response()
}

/// `GET /names/{name}`
pub(crate) async fn lookup(
    State(app): State<Arc<App>>,
    name: Result<Path<String>, PathRejection>,
) -> Response {
    respond(&app, try_lookup(&app, name).await)
}

async fn try_lookup(
    app: &App,
    name: Result<Path<String>, PathRejection>,
) -> Result<Response, Problem> {
    let name = parse_name(&name.map_err(|_| Problem::BadPath)?)?;
    let found = search(&app.registry, &name, PAGE_LEN)
        .await
        .map_err(Problem::reading)?;
    let status = match found.exact {
        Some(_) => StatusCode::OK,
        None => StatusCode::NOT_FOUND,
    };
    let page = EntryPage {
        shell: app.shell(),
        name: name.shown(),
        exact: found.exact.map(|entry| app.row(entry)),
        rows: found
            .others
            .into_iter()
            .map(|entry| app.row(entry))
            .collect(),
        has_more: found.has_more,
        revision: found.revision,
        form: Form {
            is_secondary: true,
            ..Form::with(&name)
        },
    };
    Ok(render(status, &page))
}

/// A problem as a page.
pub(crate) fn problem(app: &App, problem: &Problem) -> Response {
    problem_with(app, problem, form_after(problem))
}

/// The form for another attempt, with what was typed.
fn form_after(problem: &Problem) -> Option<Form> {
    match problem {
        Problem::InvalidName { typed, reason } => Some(Form {
            typed: typed.clone(),
            error: Some(sentence(&reason.to_string())),
            ..Form::default()
        }),
        Problem::Taken { name, .. } => Some(Form::with(name)),
        Problem::Store { registering, .. } => {
            registering.as_deref().map(|(name, submission)| Form {
                submission: Some(*submission),
                ..Form::with(name)
            })
        }
        _ => None,
    }
}

fn problem_with(app: &App, problem: &Problem, form: Option<Form>) -> Response {
    let (status, _) = problem.status_and_code();
    let shell = app.shell();
    let mut response = if let Problem::Store { error, .. } = problem
        && error.is_outage()
    {
        let limit = match error {
            StoreError::Exhausted(message) => Some(message.as_str()),
            _ => None,
        };
        let submission = form.as_ref().and_then(|form| form.submission);
        render(
            status,
            &OutagePage {
                shell,
                limit,
                submission,
                form,
            },
        )
    } else {
        let (title, text) = words(problem);
        let earlier = match problem {
            Problem::Taken { earlier, .. } => Some(app.row((**earlier).clone())),
            _ => None,
        };
        let page = ProblemPage {
            shell,
            title,
            text,
            earlier,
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
fn words(problem: &Problem) -> (String, String) {
    let plain = |title: &str| (title.to_owned(), sentence(&problem.to_string()));
    match problem {
        Problem::InvalidName { .. } => ("Invalid name".to_owned(), String::new()),
        Problem::Taken { name, .. } => (format!("“{}” is taken", name.shown()), String::new()),
        Problem::Store {
            error: StoreError::Refused(_),
            ..
        } => plain("Rejected by the store"),
        Problem::Store {
            error: StoreError::Corrupt(_),
            ..
        } => plain("Unreadable entry"),
        Problem::NoSuchPage => plain("Page not found"),
        Problem::MethodNotAllowed => plain("Method not allowed"),
        Problem::Busy => plain("Too busy"),
        Problem::CrossSite => plain("Request from another site"),
        _ => plain("Invalid request"),
    }
}

/// A number with its digits in groups of three: `20,000`.
fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}

/// A message as a sentence: `a name needs …` becomes `A name needs ….`
fn sentence(message: &str) -> String {
    let mut chars = message.chars();
    match chars.next() {
        Some(first) => format!("{}{}.", first.to_uppercase(), chars.as_str()),
        None => String::new(),
    }
}
