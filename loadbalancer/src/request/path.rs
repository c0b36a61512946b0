//! Normalizes the path of a request, so that the balancer and the backend agree on the route that
//! it belongs to.
//!
//! Dot segments are always resolved (RFC 3986, 5.2.4). Servers differ about the rest: some take
//! `%2F` or a backslash for a slash, drop `;parameters` or merge slashes, and others have IDs that
//! contain all of these. So a path is left alone if its route is the same in every interpretation.
//!
//! Decoding everything would break IDs with `%2F`, and routing by the decoded path while forwarding
//! the original would let the two disagree. URL libraries implement only one interpretation.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// What servers do to a path, in the order in which they do it. Each takes only some of these
/// steps.
const SERVER_TRANSFORMS: [fn(&str) -> String; 9] = [
    // The URL parsers of Node.js and browsers.
    with_backslashes_as_slashes,
    without_host,
    // Tomcat and Jetty.
    without_semicolon_parameters,
    without_dot_segments,
    // nginx, Go, WSGI and ASGI servers; then file systems, and servers behind those.
    percent_decode,
    with_backslashes_as_slashes,
    without_semicolon_parameters,
    with_merged_slashes,
    without_dot_segments,
];
/// Limits the work for one path. To have more interpretations, it must mix most of the spellings
/// that servers differ about.
const INTERPRETATIONS_MAX: usize = 32;

/// Servers could interpret a path as belonging to different routes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AmbiguousPath;

/// The path to route and to forward. `route` finds the route of a path by comparing bytes.
///
/// # Errors
/// If a backend could take the path for one of another route.
pub(crate) fn normalize<R: PartialEq>(
    path: &str,
    route: impl Fn(&str) -> R,
) -> Result<Cow<'_, str>, AmbiguousPath> {
    if is_canonical(path) {
        return Ok(Cow::Borrowed(path));
    }

    let is_unambiguous = |path: &str| {
        let expected = route(path);
        interpretations(path)
            .is_some_and(|paths| paths.iter().all(|other| route(other) == expected))
    };
    let resolved = without_dot_segments(path);
    if is_unambiguous(&resolved) {
        return Ok(Cow::Owned(resolved));
    }

    // `//admin` and `/%61dmin` mean `/admin`, as in nginx.
    let canonical = without_dot_segments(&with_merged_slashes(&with_unreserved_decoded(&resolved)));
    if is_unambiguous(&canonical) {
        Ok(Cow::Owned(canonical))
    } else {
        Err(AmbiguousPath)
    }
}

/// Whether all servers find the same segments in the path. Other escapes, such as `%20`, cannot be
/// part of a route.
fn is_canonical(path: &str) -> bool {
    let bytes = path.as_bytes();
    bytes.iter().enumerate().all(|(index, byte)| match byte {
        // An empty segment, or one that may be a dot segment.
        b'/' => !matches!(bytes.get(index + 1), Some(b'/' | b'.')),
        // An escape that decodes to a character of a route, or to a separator.
        b'%' => !decode_escape(&bytes[index..])
            .is_some_and(|byte| is_unreserved(byte) || b"/\\;".contains(&byte)),
        b'\\' | b';' => false,
        _ => true,
    })
}

/// The results of applying every subset of [`SERVER_TRANSFORMS`] to the path. `None` if there are
/// more than [`INTERPRETATIONS_MAX`].
fn interpretations(path: &str) -> Option<Vec<String>> {
    let mut paths = vec![path.to_owned()];
    for transform in SERVER_TRANSFORMS {
        for index in 0..paths.len() {
            let transformed = transform(&paths[index]);
            if !paths.contains(&transformed) {
                paths.push(transformed);
            }
        }
        if paths.len() > INTERPRETATIONS_MAX {
            return None;
        }
    }
    Some(paths)
}

/// Resolves `.` and `..`, also if they are written with `%2E`. The path begins with a slash.
pub(crate) fn without_dot_segments(path: &str) -> String {
    let mut resolved = String::with_capacity(path.len());
    let mut is_dot_segment = false;
    for segment in path.split('/').skip(1) {
        let decodes_to = |dots: &str| percent_decode_str(segment).eq(dots.bytes());
        is_dot_segment = decodes_to(".") || decodes_to("..");
        if !is_dot_segment {
            resolved.extend(["/", segment]);
        } else if decodes_to("..") {
            resolved.truncate(resolved.rfind('/').unwrap_or(0));
        }
    }

    // A path that ends in a dot segment names a directory: `/a/b/..` is `/a/`.
    if is_dot_segment {
        resolved.push('/');
    }
    resolved
}

fn with_backslashes_as_slashes(path: &str) -> String {
    path.replace('\\', "/")
}

/// As a relative URL, `//host/page` has the path `/page`.
fn without_host(path: &str) -> String {
    if !path.starts_with("//") {
        return path.to_owned();
    }
    let after_host = path.trim_start_matches('/').split_once('/');
    format!("/{}", after_host.map_or("", |(_, rest)| rest))
}

fn without_semicolon_parameters(path: &str) -> String {
    let names = path
        .split('/')
        .map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name));
    names.collect::<Vec<_>>().join("/")
}

fn percent_decode(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

fn with_merged_slashes(path: &str) -> String {
    let mut merged = String::with_capacity(path.len());
    for character in path.chars() {
        if character != '/' || !merged.ends_with('/') {
            merged.push(character);
        }
    }
    merged
}

/// Decodes the escapes that mean the same as their characters (RFC 3986, 6.2.2.2).
fn with_unreserved_decoded(mut path: &str) -> String {
    let mut decoded = String::with_capacity(path.len());
    while let Some(first) = path.chars().next() {
        let (character, length) = match decode_escape(path.as_bytes()) {
            Some(byte) if is_unreserved(byte) => (char::from(byte), "%00".len()),
            _ => (first, first.len_utf8()),
        };
        decoded.push(character);
        path = &path[length..];
    }
    decoded
}

/// The byte whose escape is at the start of `text`.
fn decode_escape(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = *text else {
        return None;
    };
    let digit = |byte| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn route(path: &str) -> &'static str {
        ["/a/b", "/a", "/b"]
            .into_iter()
            .find(|route| format!("{path}/").starts_with(&format!("{route}/")))
            .unwrap_or("/")
    }

    /// Examples from RFC 3986, 5.4.
    #[test]
    fn dot_segments_are_resolved() {
        for (reference, expected) in [
            (".", "/b/c/"),
            ("..", "/b/"),
            ("../g", "/b/g"),
            ("../..", "/"),
            ("../../../../g", "/g"),
            ("g.", "/b/c/g."),
            ("..g", "/b/c/..g"),
            ("./g/.", "/b/c/g/"),
            ("g;x=1/../y", "/b/c/y"),
        ] {
            assert_eq!(without_dot_segments(&format!("/b/c/{reference}")), expected);
        }
    }

    #[test]
    fn a_path_changes_only_as_far_as_its_route_requires() {
        for path in [
            "/a/group%2Fproject/key%2Erb",
            "/a/x/..%2Fy",
            "/x/..%2Fy",
            "/a/https://example.com//",
            "/a/x;v=1/DOMAIN\\user",
            "/a/%7Eann/100%/%zz/%ff",
            "/.well-known/...",
        ] {
            assert_eq!(normalize(path, route).as_deref(), Ok(path));
        }

        for (path, expected) in [
            ("/a/../b", "/b"),
            ("/a/%2e%2E/b/x%2Fy", "/b/x%2Fy"),
            ("/a/.%2e", "/"),
            ("/%61/x%20y", "/a/x%20y"),
            ("//a//b", "/a/b"),
            ("//x/b", "/x/b"),
        ] {
            assert_eq!(normalize(path, route).as_deref(), Ok(expected));
        }

        for path in [
            "/a/..%2fx",
            "/a/%2e%2e%5Cx",
            "/a/..\\x",
            "/a/..;/x",
            "/a/x\\y/..%2f..%2fx",
            "/a%2Fb",
            "/a;x%2Fy/b",
            "/\\x/b",
        ] {
            assert_eq!(normalize(path, route), Err(AmbiguousPath), "{path}");
        }
    }

    #[test]
    fn usual_paths_are_not_copied() {
        for path in ["/", "/a/style.min.css", "/a/caf%C3%A9%20au%20lait/"] {
            assert!(
                matches!(normalize(path, route), Ok(Cow::Borrowed(_))),
                "{path}"
            );
        }
    }

    /// A server that decodes a path, splits it and walks along the segments.
    fn resolve_like_server(
        path: &str,
        separators: &[char],
        has_parameters: bool,
        merges_slashes: bool,
    ) -> String {
        let path = percent_decode_str(path).decode_utf8_lossy();
        let mut names = Vec::new();
        for segment in path.split(separators).skip(1) {
            match segment
                .split(|c| has_parameters && c == ';')
                .next()
                .unwrap()
            {
                "." => {}
                "" if merges_slashes => {}
                ".." => drop(names.pop()),
                name => names.push(name),
            }
        }
        format!("/{}", names.join("/"))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn no_server_finds_another_route(
            path in r"/((a|b|x|%61|é|%20|\.|\.\.|\.\.|%2e%2E|)(/|/|/|/|%2f|\\|%5C|;|;x/|%3b|)){0,7}",
            has_backslashes: bool,
            has_parameters: bool,
            merges_slashes: bool,
        ) {
            if let Ok(normalized) = normalize(&path, route) {
                let separators: &[char] = if has_backslashes { &['/', '\\'] } else { &['/'] };
                let served = resolve_like_server(&normalized, separators, has_parameters, merges_slashes);
                prop_assert_eq!(route(&served), route(&normalized), "{} is served as {}", normalized, served);
                prop_assert_eq!(normalize(&normalized, route), Ok(Cow::Borrowed(&*normalized)));
            }
        }
    }
}
