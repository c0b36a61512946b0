//! The stylesheet, the script and the icon, embedded in the binary. They are separate files because
//! the pages do not allow inline content.

use axum::response::IntoResponse;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};

const STYLE: &str = include_str!("../assets/style.css");
const SCRIPT: &str = concat!(
    include_str!("../assets/live.js"),
    include_str!("../assets/form.js")
);
const ICON: &str = include_str!("../assets/icon.svg");

pub(crate) const STYLE_PATH: &str = "/assets/style.css";
pub(crate) const SCRIPT_PATH: &str = "/assets/live.js";
pub(crate) const ICON_PATH: &str = "/assets/icon.svg";

/// How long a browser may cache an asset. Links contain a hash of the content, but the time is
/// still short, because during an upgrade an instance of the other version may answer the request.
const CACHE_POLICY: &str = "public, max-age=3600";

/// The link to the stylesheet. It changes with the content.
pub(crate) fn style_link() -> String {
    const HASH: u64 = fnv1a(STYLE.as_bytes());
    format!("{STYLE_PATH}?v={HASH:016x}")
}

/// The link to the script.
pub(crate) fn script_link() -> String {
    const HASH: u64 = fnv1a(SCRIPT.as_bytes());
    format!("{SCRIPT_PATH}?v={HASH:016x}")
}

pub(crate) async fn script() -> impl IntoResponse {
    (
        [
            (CONTENT_TYPE, "text/javascript; charset=utf-8"),
            (CACHE_CONTROL, CACHE_POLICY),
        ],
        SCRIPT,
    )
}

pub(crate) async fn style() -> impl IntoResponse {
    (
        [
            (CONTENT_TYPE, "text/css; charset=utf-8"),
            (CACHE_CONTROL, CACHE_POLICY),
        ],
        STYLE,
    )
}

pub(crate) async fn icon() -> impl IntoResponse {
    (
        [
            (CONTENT_TYPE, "image/svg+xml"),
            (CACHE_CONTROL, CACHE_POLICY),
        ],
        ICON,
    )
}

/// The OpenAPI document. `tests/system/surface/openapi` checks it against the running app.
pub(crate) async fn openapi() -> impl IntoResponse {
    (
        [(CONTENT_TYPE, "application/json")],
        include_str!("../assets/openapi.json"),
    )
}

/// The 64-bit FNV-1a hash, computed at compile time.
const fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    let mut hash = OFFSET_BASIS;
    let mut index = 0;
    while index < bytes.len() {
        hash = (hash ^ bytes[index] as u64).wrapping_mul(PRIME);
        index += 1;
    }
    hash
}
