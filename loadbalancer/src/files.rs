//! Static files, served by the balancer itself.

use std::ffi::OsStr;
use std::path::{self, PathBuf};
use std::str::FromStr;

use http::header::{CACHE_CONTROL, IF_RANGE, LAST_MODIFIED, LOCATION, RANGE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use percent_encoding::percent_decode_str;
use tower_http::services::ServeDir;

use crate::answer::{ProxyError, own};
use crate::body::ProxyBody;
use crate::route_path::{InvalidPath, Path};

/// A folder whose files are served below a path.
#[derive(Debug, Clone)]
pub struct Files {
    /// The path.
    pub path: Path,
    folder: PathBuf,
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
        let (path, folder) = text.split_once('=').ok_or(FilesError::Incomplete)?;
        let folder = path::absolute(folder).map_err(|_| FilesError::Incomplete)?;
        if !folder.is_dir() {
            return Err(FilesError::NoFolder(folder));
        }
        Ok(Files {
            path: path.parse()?,
            folder,
        })
    }
}

impl Files {
    /// Serves a file. In place of a folder, that is its `index.html`.
    ///
    /// # Errors
    /// [`ProxyError::NoFile`] if there is no such file, [`ProxyError::NotAllowed`] for methods
    /// other than GET and HEAD.
    pub(crate) async fn serve(&self, parts: &Parts) -> Result<Response<ProxyBody>, ProxyError> {
        if parts.method != Method::GET && parts.method != Method::HEAD {
            return Err(ProxyError::NotAllowed);
        }
        if self.path.rest(parts.uri.path()) == Some("") {
            // Otherwise, links on the page would lead elsewhere.
            return Ok(redirect(&parts.uri));
        }
        if !self.is_readable(parts.uri.path()).await {
            return Err(ProxyError::NoFile);
        }
        let mut headers = parts.headers.clone();
        let response = loop {
            let mut request = Request::new(Empty::<bytes::Bytes>::new());
            *request.method_mut() = parts.method.clone();
            *request.uri_mut() = self.below(&parts.uri).ok_or(ProxyError::NoFile)?;
            *request.headers_mut() = headers.clone();
            let response = ServeDir::new(&self.folder)
                .try_call(request)
                .await
                .map_err(|error| {
                    tracing::warn!(path = parts.uri.path(), %error, "cannot read a file");
                    ProxyError::NoFile
                })?;
            // `ServeDir` ignores `If-Range`. A client that continues a download needs the whole
            // file if it has changed.
            let known = headers.remove(IF_RANGE);
            let is_same =
                known.is_none_or(|known| response.headers().get(LAST_MODIFIED) == Some(&known));
            if is_same || headers.remove(RANGE).is_none() {
                break response;
            }
        };
        if response.status() == StatusCode::NOT_FOUND {
            return Err(ProxyError::NoFile);
        }
        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            // A folder without a slash at the end. `ServeDir` does not know the path that it is
            // below.
            return Ok(redirect(&parts.uri));
        }
        let mut response =
            response.map(|body| ProxyBody::File(body.map_err(Into::into).boxed_unsync()));
        let headers = response.headers_mut();
        headers.insert(
            "x-content-type-options",
            HeaderValue::from_static("nosniff"),
        );
        // Browsers ask each time, and get status 304 unless the file has changed.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        Ok(response)
    }

    /// Whether a path leads to a file or a folder. To open anything else, such as a named pipe,
    /// could block a thread forever. Hidden files, such as `.env` and `.git`, are not served,
    /// except for `.well-known` (RFC 8615).
    async fn is_readable(&self, path: &str) -> bool {
        let rest = self
            .path
            .rest(path)
            .unwrap_or_default()
            .trim_start_matches('/');
        let Ok(rest) = percent_decode_str(rest).decode_utf8() else {
            return false;
        };
        let rest = path::Path::new(&*rest);
        let is_public =
            |name: &OsStr| name == ".well-known" || !name.as_encoded_bytes().starts_with(b".");
        let is_below = rest
            .components()
            .all(|part| matches!(part, path::Component::Normal(name) if is_public(name)));
        let found = tokio::fs::metadata(self.folder.join(rest)).await;
        is_below && found.is_ok_and(|found| found.is_file() || found.is_dir())
    }

    /// The address of a file within the folder.
    fn below(&self, uri: &Uri) -> Option<Uri> {
        let rest = self.path.rest(uri.path())?;
        let path: PathAndQuery = rest.parse().ok()?;
        Some(Uri::from(path))
    }
}

/// Leads from a folder to its page: the same address with a slash at the end.
fn redirect(uri: &Uri) -> Response<ProxyBody> {
    let mut response = own(StatusCode::PERMANENT_REDIRECT, "text/plain", String::new());
    // Two slashes at the beginning would name another host.
    let path = uri.path().trim_start_matches('/');
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    if let Ok(location) = HeaderValue::from_str(&format!("/{path}/{query}")) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}
