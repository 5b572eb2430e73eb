//! Generates the tables of parameters, metrics and flags in `docs/reference`. The text around them is edited by hand.

pub(crate) mod flags;
mod metrics;
mod parameters;

use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// The line above a generated table.
const MARKER: &str = "<!-- `cargo xtask docs` generates this table. -->\n\n";

/// Rewrites the tables of parameters and metrics. With `check`, changes nothing and fails if a table is out of date.
pub(crate) fn generate(check: bool) -> anyhow::Result<()> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    update(&root, "docs/reference/parameters.md", "# Parameters\n", check, parameters::table)?;
    update(&root, "docs/reference/metrics.md", "# Metrics\n", check, |_| metrics::table(&root))
}

/// Replaces the table below the first marker after a heading. `table` receives the current one.
fn update(
    root: &Path,
    page: &str,
    heading: &str,
    check: bool,
    table: impl FnOnce(&str) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let path = root.join(page);
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {page}"))?;
    let section = text.find(heading).with_context(|| format!("{page} lacks {heading}"))?;
    let marker = text[section..].find(MARKER).with_context(|| format!("{page} lacks {MARKER}"))?;

    let (before, rest) = text.split_at(section + marker + MARKER.len());
    let rows = rest.split_inclusive('\n').take_while(|line| line.starts_with('|'));
    let (old, after) = rest.split_at(rows.map(str::len).sum());
    let new = table(old)?;

    if new != old {
        anyhow::ensure!(!check, "{page} differs from the code: run `cargo xtask docs`");
        std::fs::write(&path, format!("{before}{new}{after}"))
            .with_context(|| format!("cannot write {page}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reference_pages_match_the_code() {
        super::generate(true).expect("up to date");
    }
}
