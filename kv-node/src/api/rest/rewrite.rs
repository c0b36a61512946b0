//! `POST /v1/undo`, `/v1/revert` and `/v1/import`.

use axum::{
    Json,
    body::{Body, HttpBody},
    extract::State,
    response::{IntoResponse, Response},
};
use http::{Request, Uri};
use kv_core::{Request as Asked, internals::KeySelector};
use kv_proto::rewrite::{DUMP_BYTES_MAX, Data, Report};

use super::query::{Query, RewriteQuery};
use crate::api::{
    request::{
        calls::{Api, Consistency},
        session::Session,
    },
    rewrite::{self, Later, Options, Part, REPORTED_KEYS_MAX, Rewrite, mark, upload},
    web::{
        body::{self, BodyError},
        limiting,
        problem::Problem,
    },
};

/// The size of a part, unless the client chooses one. Other writes wait behind it.
const PART_BYTES: usize = 128 << 10;
/// An import of up to this size does not wait for a turn to upload, which a client on a slow link
/// can hold for minutes.
const SMALL_UPLOAD_BYTES: u64 = 1 << 20;

const UNDO: &[&str] = &[
    "revision",
    "force",
    "keep_later",
    "resume",
    "all_parts",
    "dry_run",
    "previewed",
    "keys",
    "part_of",
    "from",
    "part_bytes",
];
const REVERT: &[&str] = &[
    "key",
    "prefix",
    "glob",
    "to",
    "dry_run",
    "previewed",
    "keys",
    "part_of",
    "from",
    "part_bytes",
];
const IMPORT: &[&str] = &[
    "prune",
    "exact",
    "glob",
    "restore",
    "dry_run",
    "previewed",
    "keys",
    "part_of",
    "from",
    "before",
    "part_bytes",
];

pub(super) async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let response = run(&api, request).await.map(Json).into_response();
    api.metrics().count_rest_response(response.status());
    response
}

async fn run(api: &Api, request: Request<Body>) -> Result<Report, Problem> {
    let (head, body) = request.into_parts();
    let session = &api.session_from_parts(&head.headers, &head.extensions);
    // Authorize before reading anything, because the input can be large.
    session.authorize(Asked::User).await?;
    if head.uri.path() == "/v1/import" {
        return import(session, &head.uri, body).await;
    }
    limiting::refuse_body(body, session.deadline()).await?;
    match head.uri.path() {
        "/v1/undo" => {
            undo(
                session,
                Query::parse(&head.uri, UNDO)?
                    .with_revision(session)
                    .await?,
            )
            .await
        }
        _ => {
            revert(
                session,
                Query::parse(&head.uri, REVERT)?
                    .with_revision(session)
                    .await?,
            )
            .await
        }
    }
}

fn bad(why: impl Into<String>) -> Problem {
    Problem::bad_request("bad_query", why)
}

async fn in_turn(
    session: &Session,
    rewrite: &Rewrite,
    options: &Options,
) -> Result<Report, Problem> {
    let _turn = session.acquire_rewrite_permit().await?;
    rewrite::run(session, rewrite, options).await
}

fn options(
    Query {
        keys,
        rewrite: query,
        ..
    }: &Query,
) -> Result<Options, Problem> {
    if query.part_of.is_none()
        && (query.from.is_some()
            || query.before.is_some()
            || query.part_bytes.is_some()
            || query.all_parts)
    {
        return Err(bad("from, before, part_bytes and all_parts need part_of"));
    }
    let part = query.part_of.map(|_| Part {
        from: query.from.clone().unwrap_or_default(),
        before: query.before.clone(),
        bytes: query.part_bytes.unwrap_or(PART_BYTES),
    });
    Ok(Options {
        dry_run: query.dry_run,
        previewed: query.previewed,
        listed: keys.unwrap_or(REPORTED_KEYS_MAX).min(REPORTED_KEYS_MAX),
        part_of: query.part_of,
        undone: None,
        part,
    })
}

async fn undo(session: &Session, query: Query) -> Result<Report, Problem> {
    let revision = query.rev.ok_or_else(|| bad("the query needs revision"))?;
    let later = match query.rewrite {
        RewriteQuery {
            force: true,
            keep_later: true,
            ..
        } => return Err(bad("force and keep_later exclude each other")),
        RewriteQuery { force: true, .. } => Later::Overwrite,
        RewriteQuery {
            keep_later: true, ..
        } => Later::Keep,
        RewriteQuery { resume: true, .. }
        | RewriteQuery {
            part_of: Some(_), ..
        } => Later::Resume,
        _ => Later::Refuse,
    };
    let mut options = options(&query)?;
    match options.part.take_if(|_| query.rewrite.all_parts) {
        Some(Part { from, .. }) => {
            undo_next_part(session, (revision, later), &from, &options).await
        }
        None => in_turn(session, &Rewrite::Undo { revision, later }, &options).await,
    }
}

/// Undoes one part of the multi-part rewrite that a revision belongs to. Here, `from` is a
/// revision.
async fn undo_next_part(
    session: &Session,
    (revision, later): (i64, Later),
    from: &[u8],
    options: &Options,
) -> Result<Report, Problem> {
    let number = str::from_utf8(from).ok().and_then(|from| from.parse().ok());
    let from = number
        .or(from.is_empty().then_some(0))
        .ok_or_else(|| bad("from must be the next of a report"))?;
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    let (part, next) = session
        .run_scan(|| mark::parts(session.node().store(), revision, from))
        .await?;
    let options = Options {
        undone: Some(revision),
        ..options.clone()
    };
    let mut report = in_turn(
        session,
        &Rewrite::Undo {
            revision: part,
            later,
        },
        &options,
    )
    .await?;
    report.next = next.map(|next| Data(next.to_string().into()));
    report.leaves_other_parts = false;
    Ok(report)
}

async fn revert(session: &Session, query: Query) -> Result<Report, Problem> {
    let text = query.key.clone().xor(query.prefix.clone());
    let keys = KeySelector {
        text: text.ok_or_else(|| bad("the query needs either key or prefix"))?,
        is_prefix: query.prefix.is_some(),
        is_glob: query.rewrite.glob,
    };
    if keys.is_glob && keys.text.len() > KeySelector::GLOB_BYTES_MAX {
        return Err(bad(format!(
            "a pattern can have up to {} bytes",
            KeySelector::GLOB_BYTES_MAX
        )));
    }
    let to = query.rev.ok_or_else(|| bad("the query needs to"))?;
    in_turn(session, &Rewrite::Revert { keys, to }, &options(&query)?).await
}

async fn import(session: &Session, uri: &Uri, body: Body) -> Result<Report, Problem> {
    let query = Query::parse(uri, IMPORT)?;
    let options = options(&query)?;
    let import = upload::Import {
        prune: query.rewrite.prune,
        is_prefix: !query.rewrite.exact,
        is_glob: query.rewrite.glob,
        is_restore: query.rewrite.restore,
        part: options.part.as_ref(),
    };
    let _upload = match body.size_hint().upper() {
        Some(..=SMALL_UPLOAD_BYTES) => None,
        _ => Some(session.acquire_upload_permit().await?),
    };
    let json = match body::whole(body, DUMP_BYTES_MAX, session.deadline()).await {
        Err(BodyError::TooLarge) => return Err(rewrite::too_large()),
        json => json?,
    };
    // A permission may have been granted through another node.
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    let caller = session.caller().await?;
    let node = session.node();
    let parse = move || {
        import.of(upload::parse(
            node.store(),
            &caller,
            &json,
            node.limits().max_request_bytes,
        )?)
    };
    let rewrite = session.run_scan(parse).await.inspect_err(|problem| {
        session.audit_context().log("import", None, |line| {
            line.outcome = "refused";
            line.error = Some(problem.name());
        });
    })?;
    in_turn(session, &rewrite, &options).await
}
