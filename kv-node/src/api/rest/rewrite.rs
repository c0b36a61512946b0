//! `POST /v1/undo`, `/v1/revert` and `/v1/import`.
//!
//! A `Problem` is an error response.
//!
//! The query parameter `part_of` marks a request as one part of a rewrite. Its value is the
//! revision that was current before the first part. The client sends the same value with every
//! part, so the value identifies the rewrite.

use axum::{
    Json,
    body::{Body, HttpBody},
    extract::State,
    response::{IntoResponse, Response},
};
use http::{Request, Uri};
use kv_core::{AccessRequest, KeySelector};
use kv_proto::rewrite::{DUMP_BYTES_MAX, Data, Report};

use super::query::{Query, RewriteQuery};
use crate::api::{
    request::{
        calls::{Api, Consistency},
        session::Session,
    },
    rewrite::{self, ConflictPolicy, Options, Part, REPORTED_KEYS_MAX, Rewrite, mark, upload},
    web::{
        body::{self, BodyError},
        problem::Problem,
        write_guard,
    },
};

/// The size of a part, unless the client chooses one. It is small, because other writes wait while
/// a part is applied.
const PART_BYTES_DEFAULT: usize = 128 << 10;
/// An import of up to this size needs no upload permit. Otherwise it could wait for minutes, while
/// clients on slow links hold all permits.
const SMALL_UPLOAD_BYTES: u64 = 1 << 20;

const UNDO_PARAMETERS: &[&str] = &[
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
const REVERT_PARAMETERS: &[&str] = &[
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
/// `prune` deletes the keys under the body's prefix that the body lacks. `exact` reads that prefix
/// as a single key, and `glob` as a pattern. `restore` also replaces the leases of the keys.
const IMPORT_PARAMETERS: &[&str] = &[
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
    let response = route(&api, request).await.map(Json).into_response();
    api.metrics().count_rest_response(response.status());
    response
}

async fn route(api: &Api, request: Request<Body>) -> Result<Report, Problem> {
    let (head, body) = request.into_parts();
    let session = &api.session_from_parts(&head.headers, &head.extensions);

    // Authorize before reading anything, because the input can be large.
    session.authorize(AccessRequest::User).await?;

    if head.uri.path() == "/v1/import" {
        return import(session, &head.uri, body).await;
    }

    write_guard::require_empty_body(body, session.deadline()).await?;
    // The query may give a time instead of a revision, which `resolve_revision` converts.
    if head.uri.path() == "/v1/undo" {
        let query = Query::parse(&head.uri, UNDO_PARAMETERS)?;
        undo(session, query.resolve_revision(session).await?).await
    } else {
        revert(session, Query::parse(&head.uri, REVERT_PARAMETERS)?).await
    }
}

fn bad_query(message: impl Into<String>) -> Problem {
    Problem::bad_query(message)
}

/// Runs a rewrite within the limit on concurrent rewrites.
async fn run_with_permit(
    session: &Session,
    rewrite: &Rewrite,
    options: &Options,
) -> Result<Report, Problem> {
    refuse_empty_prefix(rewrite, options)?;
    let _permit = session.acquire_rewrite_permit().await?;
    rewrite::run(session, rewrite, options).await
}

/// An unset variable in a script gives an empty prefix, which could delete all keys. It is accepted
/// only with a preview, which a rewrite in parts has had too.
fn refuse_empty_prefix(rewrite: &Rewrite, options: &Options) -> Result<(), Problem> {
    let has_preview =
        options.dry_run || options.preview_revision.is_some() || options.part_of.is_some();
    match rewrite {
        Rewrite::Revert { keys, .. }
        | Rewrite::Import {
            prune_scope: Some(keys),
            ..
        } if keys.is_prefix && keys.text.is_empty() && !has_preview => Err(bad_query(
            "an empty prefix selects all keys: confirm that with previewed after a dry_run, or use the prefix * with glob",
        )),
        _ => Ok(()),
    }
}

fn parse_options(query: &Query) -> Result<Options, Problem> {
    let listed_keys_max = query.listed_keys_max.unwrap_or(REPORTED_KEYS_MAX);
    let query = &query.rewrite;
    let has_part_parameters = query.part_start.is_some()
        || query.part_end.is_some()
        || query.part_bytes.is_some()
        || query.all_parts;
    if has_part_parameters && query.part_of.is_none() {
        return Err(bad_query(
            "from, before, part_bytes and all_parts need part_of",
        ));
    }

    let part = query.part_of.map(|_| Part {
        start_key: query.part_start.clone().unwrap_or_default(),
        end_key: query.part_end.clone(),
        bytes_max: query.part_bytes.unwrap_or(PART_BYTES_DEFAULT),
    });
    Ok(Options {
        dry_run: query.dry_run,
        // `previewed`: the request fails if a key to be written has changed since that dry run.
        preview_revision: query.preview_revision,
        listed_keys_max: listed_keys_max.min(REPORTED_KEYS_MAX),
        part_of: query.part_of,
        requested_undo_revision: None,
        part,
    })
}

async fn undo(session: &Session, query: Query) -> Result<Report, Problem> {
    let revision = query
        .rev
        .ok_or_else(|| bad_query("the query needs revision"))?;
    // A conflict is a key that has changed since that revision. With `resume`, and in a part, which
    // the client may send twice, an earlier attempt may already have restored the key.
    let on_conflict = match query.rewrite {
        RewriteQuery {
            force: true,
            keep_later: true,
            ..
        } => return Err(bad_query("force and keep_later exclude each other")),
        RewriteQuery { force: true, .. } => ConflictPolicy::Overwrite,
        RewriteQuery {
            keep_later: true, ..
        } => ConflictPolicy::KeepLaterChange,
        RewriteQuery { resume: true, .. }
        | RewriteQuery {
            part_of: Some(_), ..
        } => ConflictPolicy::RejectUnlessRestored,
        _ => ConflictPolicy::Reject,
    };

    let mut options = parse_options(&query)?;
    // With `all_parts`, each request undoes one whole revision rather than a range of keys.
    match options.part.take_if(|_| query.rewrite.all_parts) {
        Some(part) => {
            undo_next_part(session, revision, on_conflict, &part.start_key, &options).await
        }
        None => {
            run_with_permit(
                session,
                &Rewrite::Undo {
                    revision,
                    on_conflict,
                },
                &options,
            )
            .await
        }
    }
}

/// Undoes one part of the multi-part rewrite that a revision belongs to. `cursor` is the query
/// parameter `from`. Here it is not a key but the revision of that part in decimal, copied from
/// `next` in the previous report. It is empty for the first part.
async fn undo_next_part(
    session: &Session,
    revision: i64,
    on_conflict: ConflictPolicy,
    cursor: &[u8],
    options: &Options,
) -> Result<Report, Problem> {
    let min_revision = if cursor.is_empty() {
        0
    } else {
        str::from_utf8(cursor)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| bad_query("from must be the next of a report"))?
    };

    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    let parts = session
        .run_scan(|| mark::find_next_parts(session.node().store(), revision, min_revision))
        .await?;

    let options = Options {
        requested_undo_revision: Some(revision),
        ..options.clone()
    };
    let undo_part = Rewrite::Undo {
        revision: parts.first_revision,
        on_conflict,
    };
    let mut report = run_with_permit(session, &undo_part, &options).await?;

    report.next = parts
        .second_revision
        .map(|next| Data(next.to_string().into()));
    // The client will also undo the other parts, so the report must not warn that they remain.
    report.leaves_other_parts = false;
    Ok(report)
}

async fn revert(session: &Session, query: Query) -> Result<Report, Problem> {
    let has_time = query.has_time();
    let query = query.resolve_revision(session).await?;
    if has_time && query.rev == Some(kv_core::State::FIRST_REVISION) {
        return Err(bad_query(
            "that time is before the first write, when the store was empty: check it, or pass to=1 to delete the keys",
        ));
    }

    let key_or_prefix = query.key.clone().xor(query.prefix.clone());
    let keys = KeySelector {
        text: key_or_prefix.ok_or_else(|| bad_query("the query needs either key or prefix"))?,
        is_prefix: query.prefix.is_some(),
        is_glob: query.rewrite.glob,
    };
    if keys.is_glob && keys.text.len() > KeySelector::GLOB_BYTES_MAX {
        return Err(bad_query(format!(
            "a pattern can have up to {} bytes",
            KeySelector::GLOB_BYTES_MAX
        )));
    }

    let to = query.rev.ok_or_else(|| bad_query("the query needs to"))?;
    run_with_permit(
        session,
        &Rewrite::Revert { keys, to },
        &parse_options(&query)?,
    )
    .await
}

async fn import(session: &Session, uri: &Uri, body: Body) -> Result<Report, Problem> {
    let query = Query::parse(uri, IMPORT_PARAMETERS)?;
    let options = parse_options(&query)?;
    let import_options = upload::ImportOptions {
        prune: query.rewrite.prune,
        is_prefix: !query.rewrite.exact,
        is_glob: query.rewrite.glob,
        is_restore: query.rewrite.restore,
        part: options.part.as_ref(),
    };

    let _upload_permit = match body.size_hint().upper() {
        Some(..=SMALL_UPLOAD_BYTES) => None,
        _ => Some(session.acquire_upload_permit().await?),
    };
    let json = match body::read_to_end(body, DUMP_BYTES_MAX, session.deadline()).await {
        Err(BodyError::TooLarge) => return Err(rewrite::too_large()),
        json => json?,
    };

    // Catch up before checking permissions, which may have been granted through another node.
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    let caller = session.caller().await?;
    let node = session.node();

    let parsed = session
        .run_scan(move || {
            let entry_bytes_max = node.limits().max_request_bytes;
            let dump = upload::parse(node.store(), &caller, &json, entry_bytes_max)?;
            import_options.build_rewrite(dump)
        })
        .await;
    let rewrite = parsed.inspect_err(|problem| {
        let api_error = None;
        session.audit_context().log("import", api_error, |line| {
            line.outcome = "refused";
            line.error = Some(problem.name());
        });
    })?;

    run_with_permit(session, &rewrite, &options).await
}
