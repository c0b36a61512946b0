//! Reads the JSON of rustdoc, whose format changes between versions of Rust.

use std::path::Path;

use anyhow::{Context, bail};
use public_api::{Builder, PublicApi};
use rustdoc_types::Crate;
use serde::Deserialize;

/// The format for which our version of `public-api` was written.
const FORMAT: u32 = 61;

#[derive(Deserialize)]
struct FormatHeader {
    format_version: u32,
}

/// The items in a file, each before its members. Other formats are tried as well, because many
/// differ only in details.
pub(super) fn read(json: &Path) -> anyhow::Result<PublicApi> {
    let builder = Builder::from_rustdoc_json(json).omit_blanket_impls(true);
    let result = builder.sorted(false).build();
    if result.is_err()
        && let Some(format) = read_format_version(json).filter(|format| *format != FORMAT)
    {
        bail!(
            "{} has format {format} of rustdoc's JSON, but the crate public-api reads format {FORMAT}. Either use the Rust of the \
             job lint in .github/workflows/test.yml, or choose rustdoc-types 0.{format} and the version of public-api that depends on it in \
             tests/surface/Cargo.toml, and update FORMAT in tests/surface/src/items/rustdoc.rs",
            json.display()
        );
    }
    result.with_context(|| format!("cannot read {}", json.display()))
}

/// Parses a file into rustdoc's own types. Call [`read`] first, which reports a wrong format.
pub(super) fn read_raw(json: &Path) -> anyhow::Result<Crate> {
    serde_json::from_slice(&std::fs::read(json)?)
        .with_context(|| format!("cannot read {}", json.display()))
}

fn read_format_version(json: &Path) -> Option<u32> {
    let head: FormatHeader = serde_json::from_slice(&std::fs::read(json).ok()?).ok()?;
    Some(head.format_version)
}
