//! Fills the templates of pages that combine prose with tables from the code.

use std::{fs, path::Path};

use regex::{Captures, Regex};

/// The directory of the templates. The generator of the limits keeps its own there too.
pub(super) const TEMPLATE_DIR: &str = "scripts/lib/refdocs/templates";

/// The page `name`, in which each `{{placeholder}}` is replaced by what `expand` returns for its
/// text. Panics if `expand` does not know a placeholder.
pub(super) fn render(name: &str, mut expand: impl FnMut(&str) -> Option<String>) -> String {
    let source = format!("{TEMPLATE_DIR}/{name}.in");
    let template = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&source)).unwrap();

    let placeholders = Regex::new(r"\{\{(.+?)\}\}").unwrap();
    let page = placeholders.replace_all(&template, |found: &Captures| {
        expand(&found[1]).unwrap_or_else(|| panic!("{source}: the code has no {}", &found[0]))
    });
    format!(
        "<!-- Generated from the code and {source} by scripts/reference. Do not edit. -->\n\n{page}"
    )
}
