//! `POST /v1/undo`, `/v1/revert` and `/v1/import`.

use axum::{
    Json,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
};
use http::Request;
use kv_core::Request as Asked;
use kv_proto::rewrite::{DUMP_BYTES_MAX, Dump};

use super::query::Query;
use crate::api::{
    body::{self, BodyError},
    calls::Api,
    problem::Problem,
    rewrite::{self, Options, Rewrite},
    session::Session,
};

pub(super) async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let response = run(&api, request).await.unwrap_or_else(Problem::into_response);
    api.metrics().rest(response.status());
    response
}

async fn run(api: &Api, request: Request<Body>) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let session = &api.session_of(&head.headers, &head.extensions);
    // Before anything is read: that can be much.
    session.allow(Asked::User).await?;
    let missing = |what| Problem::bad_request("bad_query", format!("the query needs {what}"));
    let (query, _upload);
    let rewrite = match head.uri.path() {
        "/v1/undo" => {
            query = Query::parse(&head.uri, &["revision", "force", "dry_run", "previewed"])?
                .with_revision(session)
                .await?;
            let revision = query.rev.ok_or_else(|| missing("revision"))?;
            Rewrite::Undo {
                revision,
                force: query.force,
            }
        }
        "/v1/revert" => {
            query = Query::parse(&head.uri, &["key", "prefix", "to", "dry_run", "previewed"])?
                .with_revision(session)
                .await?;
            let key = query.key.clone().xor(query.prefix.clone());
            Rewrite::Revert {
                key: key.ok_or_else(|| missing("either key or prefix"))?,
                is_prefix: query.prefix.is_some(),
                to: query.rev.ok_or_else(|| missing("to"))?,
            }
        }
        _ => {
            query = Query::parse(&head.uri, &["prune", "exact", "dry_run", "previewed"])?;
            _upload = api.turn_to_upload().await?;
            Rewrite::Import {
                dump: dump(session, body).await?,
                prune: query.prune,
                exact: query.exact,
            }
        }
    };
    let options = Options {
        dry_run: query.dry_run,
        previewed: query.previewed,
    };
    let _turn = api.turn_to_rewrite().await?;
    Ok(Json(rewrite::run(session, &rewrite, options).await?).into_response())
}

async fn dump(session: &Session, body: Body) -> Result<Dump, Problem> {
    let json = match body::whole(body, DUMP_BYTES_MAX, session.deadline()).await {
        Err(BodyError::TooLarge) => return Err(rewrite::too_large()),
        json => json?,
    };
    let bad = |why: String| Problem::bad_request("bad_import", why);
    let parse = || {
        let text = kv_input::decode(&json).map_err(|error| bad(error.to_string()))?;
        // serde would also take the fields from an array.
        if !text.trim_start().starts_with('{') {
            return Err(bad(
                "the body must be a JSON object, as `quorate export` writes it".to_owned(),
            ));
        }
        serde_json::from_str::<Dump>(&text).map_err(|error| bad(error.to_string()))
    };
    let dump = session.scan(parse).await?;
    for entry in &dump.keys {
        session
            .check_size(entry.key.0.len() + entry.value.0.len())
            .await?;
    }
    Ok(dump)
}
