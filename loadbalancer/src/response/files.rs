//! Static files, served by the balancer itself.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{self, PathBuf};
use std::str::FromStr;

use http::header::{
    CACHE_CONTROL, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, LAST_MODIFIED, LOCATION, RANGE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use percent_encoding::{CONTROLS, percent_decode_str, utf8_percent_encode};
use tower_http::services::ServeDir;
use tower_http::services::fs::ServeFileSystemResponseBody;

use crate::request::route_path::{InvalidPath, Path};
use crate::response::body::ProxyBody;
use crate::response::error::{ProxyError, local_response};

/// A folder whose files are served below a path.
#[derive(Debug, Clone)]
pub struct Files {
    /// The prefix of the request paths, such as `/assets`.
    pub path: Path,
    dir: PathBuf,
}

/// Why a text does not describe [`Files`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilesError {
    /// The path or the folder is missing.
    #[error("expected a path and a directory, such as /assets=./public")]
    Incomplete,
    /// There is no such folder.
    #[error("{} is not a directory", .0.display())]
    NoFolder(PathBuf),
    /// The path is invalid.
    #[error(transparent)]
    Path(#[from] InvalidPath),
}

impl FromStr for Files {
    type Err = FilesError;

    /// Reads `/assets=./public`.
    fn from_str(text: &str) -> Result<Files, FilesError> {
        let (path, dir) = text.split_once('=').ok_or(FilesError::Incomplete)?;
        let dir = path::absolute(dir).map_err(|_| FilesError::Incomplete)?;
        if !dir.is_dir() {
            return Err(FilesError::NoFolder(dir));
        }

        Ok(Files {
            path: path.parse()?,
            dir,
        })
    }
}

impl Files {
    /// Serves a file. In place of a folder, that is its `index.html`.
    ///
    /// # Errors
    /// [`ProxyError::NoFile`] if there is no such file, [`ProxyError::FileMethodNotAllowed`] for
    /// methods other than GET and HEAD.
    pub(crate) async fn serve(&self, parts: &Parts) -> Result<Response<ProxyBody>, ProxyError> {
        if parts.method != Method::GET && parts.method != Method::HEAD {
            return Err(ProxyError::FileMethodNotAllowed);
        }
        if self.path.strip_route_prefix(parts.uri.path()) == Some("") {
            // The request is for the folder itself, without a slash at the end. Relative links in
            // its `index.html` need that slash.
            return Ok(redirect_with_trailing_slash(&parts.uri));
        }
        if !self.is_servable(parts.uri.path()).await {
            return Err(ProxyError::NoFile);
        }

        let response = self.read_file(parts).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Err(ProxyError::NoFile);
        }
        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            // `ServeDir` redirects to add a slash to a subfolder, but its location lacks the
            // prefix.
            return Ok(redirect_with_trailing_slash(&parts.uri));
        }

        let mut response = if is_cached_by_client(parts, &response) {
            let mut not_modified = Response::new(ProxyBody::from_bytes(""));
            *not_modified.status_mut() = StatusCode::NOT_MODIFIED;
            not_modified
        } else {
            response.map(|body| ProxyBody::File(body.map_err(Into::into).boxed_unsync()))
        };
        let headers = response.headers_mut();
        headers.insert(
            "x-content-type-options",
            HeaderValue::from_static("nosniff"),
        );
        // Browsers revalidate each time, and get status 304 unless the file has changed.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        Ok(response)
    }

    /// Passes a request to [`ServeDir`], and repeats it without `Range` if `If-Range` is outdated.
    async fn read_file(
        &self,
        parts: &Parts,
    ) -> Result<Response<ServeFileSystemResponseBody>, ProxyError> {
        let mut headers = parts.headers.clone();
        // `is_cached_by_client` replaces this condition.
        headers.remove(IF_MODIFIED_SINCE);

        loop {
            let mut request = Request::new(Empty::<bytes::Bytes>::new());
            *request.method_mut() = parts.method.clone();
            *request.uri_mut() = self.relative_uri(&parts.uri).ok_or(ProxyError::NoFile)?;
            *request.headers_mut() = headers.clone();
            let response = ServeDir::new(&self.dir)
                .try_call(request)
                .await
                .map_err(|error| {
                    // Any visitor can ask for a folder that has no `index.html`.
                    if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
                        tracing::warn!(path = parts.uri.path(), %error, "cannot read a file");
                    }
                    ProxyError::NoFile
                })?;

            // `ServeDir` ignores `If-Range`. A client that continues a download needs the whole
            // file if it has changed.
            let if_range = headers.remove(IF_RANGE);
            let validators = [ETAG, LAST_MODIFIED].map(|name| response.headers().get(name));
            let is_unchanged = if_range.is_none_or(|value| validators.contains(&Some(&value)));
            // The repeated request has neither `If-Range` nor `Range`, so the loop ends with it.
            if is_unchanged || headers.remove(RANGE).is_none() {
                return Ok(response);
            }
        }
    }

    /// Whether a path leads to a file or a folder. To open anything else, such as a named pipe,
    /// could block a thread forever. Hidden files, such as `.env` and `.git`, are not served,
    /// except for `.well-known` (RFC 8615).
    async fn is_servable(&self, path: &str) -> bool {
        let relative = self
            .path
            .strip_route_prefix(path)
            .unwrap_or_default()
            .trim_start_matches('/');
        let Ok(relative) = percent_decode_str(relative).decode_utf8() else {
            return false;
        };

        let relative = path::Path::new(&*relative);
        let is_allowed = relative
            .components()
            .all(|part| matches!(part, path::Component::Normal(name) if is_public_name(name)));
        let metadata = tokio::fs::metadata(self.dir.join(relative)).await;
        is_allowed && metadata.is_ok_and(|metadata| metadata.is_file() || metadata.is_dir())
    }

    /// The request's path without the prefix.
    fn relative_uri(&self, uri: &Uri) -> Option<Uri> {
        let rest = self.path.strip_route_prefix(uri.path())?;
        // `ServeDir` panics if it must redirect to a path that is not ASCII.
        let rest = utf8_percent_encode(rest, CONTROLS).to_string();
        let path: PathAndQuery = rest.parse().ok()?;
        Some(Uri::from(path))
    }
}

/// Whether the client has this version of the file. The times must be equal, because a rollback
/// puts an older file in place of the client's copy. `If-None-Match` takes precedence (RFC 9110,
/// 13.1.3), and `ServeDir` has evaluated it.
fn is_cached_by_client<B>(request: &Parts, response: &Response<B>) -> bool {
    let cached = request.headers.get(IF_MODIFIED_SINCE);
    response.status().is_success()
        && !request.headers.contains_key(IF_NONE_MATCH)
        && cached.is_some_and(|cached| response.headers().get(LAST_MODIFIED) == Some(cached))
}

fn is_public_name(name: &OsStr) -> bool {
    name == ".well-known" || !name.as_encoded_bytes().starts_with(b".")
}

fn redirect_with_trailing_slash(uri: &Uri) -> Response<ProxyBody> {
    let mut response = local_response(StatusCode::PERMANENT_REDIRECT, "text/plain", String::new());

    // Two slashes at the beginning would name another host.
    let path = uri.path().trim_start_matches('/');
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    // As bytes, because a client may send UTF-8 without percent-encoding it.
    if let Ok(location) = HeaderValue::from_bytes(format!("/{path}/{query}").as_bytes()) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}
