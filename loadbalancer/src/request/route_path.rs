//! The paths that services announce.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;

const PATH_BYTES_MAX: usize = 256;

/// A path and everything below it. It has no slash at the end, so the root is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path(String);

/// A text that is not a [`Path`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid path: use one such as / or /admin, with letters, digits, '-', '.', '_' and '~', and up to {PATH_BYTES_MAX} bytes"
)]
pub struct InvalidPath(String);

impl Path {
    /// The path without a slash at the end.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether a request for `path` belongs here: `/admin` covers `/admin/items`, but not
    /// `/administrator`.
    #[must_use]
    pub(crate) fn covers(&self, path: &str) -> bool {
        self.strip_route_prefix(path).is_some()
    }

    /// The rest of a request's `path` after this prefix. `None` if this prefix does not cover it.
    #[must_use]
    pub(crate) fn strip_route_prefix<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(&*self.0)?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }
}

impl FromStr for Path {
    type Err = InvalidPath;

    fn from_str(text: &str) -> Result<Path, InvalidPath> {
        let path = text.strip_suffix('/').unwrap_or(text);
        let is_root = text == "/";
        let is_path = path
            .strip_prefix('/')
            .is_some_and(|path| path.split('/').all(is_valid_segment));

        if (is_root || is_path) && path.len() <= PATH_BYTES_MAX {
            Ok(Path(path.to_owned()))
        } else {
            Err(InvalidPath(text.to_owned()))
        }
    }
}

fn is_valid_segment(segment: &str) -> bool {
    !["", ".", ".."].contains(&segment)
        && segment
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._~".contains(c))
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "/" } else { &self.0 })
    }
}

impl Borrow<str> for Path {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// The prefixes of a request's path that end at a segment boundary, longest first: for `/a/b`, they
/// are `/a/b`, `/a` and the empty root. Only these can be a [`Path`] that covers the request.
pub(crate) fn covering_prefixes(request_path: &str) -> impl Iterator<Item = &str> {
    let ends = (0..=request_path.len().min(PATH_BYTES_MAX)).rev();
    ends.filter(|end| matches!(request_path.as_bytes().get(*end), None | Some(b'/')))
        .map(|end| &request_path[..end])
}

/// The keys of a map that are below a path.
pub(crate) fn paths_below<'a, T>(
    map: &'a BTreeMap<Path, T>,
    path: &Path,
) -> impl Iterator<Item = &'a Path> + use<'a, T> {
    // '0' is the character after '/', so the range has exactly the keys that begin with `first`.
    let first = format!("{}/", path.0);
    let end = format!("{}0", path.0);
    map.range::<str, _>((Bound::Included(&*first), Bound::Excluded(&*end)))
        .map(|(path, _)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cover_what_is_below_them() {
        for (path, request, expected) in [
            ("/", "/", true),
            ("/", "/x/y", true),
            ("/admin", "/admin", true),
            ("/admin/", "/admin/items", true),
            ("/admin", "/administrator", false),
            ("/admin", "/", false),
            ("/a/b", "/a", false),
        ] {
            let covers = path.parse::<Path>().unwrap().covers(request);
            assert_eq!(covers, expected, "{path} {request}");
        }

        for invalid in [
            "",
            "admin",
            "//",
            "/a//b",
            "/a/../b",
            "/a?b",
            "/a b",
            "/é",
            "http://a/",
        ] {
            assert!(invalid.parse::<Path>().is_err(), "{invalid}");
        }
    }

    proptest::proptest! {
        #[test]
        fn lookups_agree_with_covers(path in "/|(/[a0-]{1,2}){1,3}", other in "/|(/[a0-]{1,2}){1,3}", request in "[a0/é-]{0,8}") {
            let path: Path = path.parse().unwrap();
            let other: Path = other.parse().unwrap();
            for request in [request.clone(), format!("{}{request}", path.0)] {
                assert_eq!(covering_prefixes(&request).any(|prefix| prefix == path.0), path.covers(&request));
            }
            let map = BTreeMap::from([(other.clone(), ())]);
            assert_eq!(paths_below(&map, &path).count() == 1, other != path && path.covers(&other.0));
        }
    }
}
