//! Generates the tables of parameters, metrics, findings and flags in `docs/reference`. The text around them is edited by hand.

mod findings;
pub(crate) mod flags;
mod metrics;
mod parameters;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use plinth_api::diagnosis::FindingKind;

/// The line above a generated table.
const MARKER: &str = "<!-- `cargo xtask docs` generates this table. -->\n\n";

/// Rewrites the tables of parameters, findings and metrics. With `check`, changes nothing and fails if a table is out of date.
pub(crate) fn generate(check: bool) -> anyhow::Result<()> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    update(&root, "docs/reference/parameters.md", "# Parameters\n", check, parameters::table)?;
    for (heading, kinds) in
        [("## Problems\n", FindingKind::PROBLEMS), ("## Notices\n", FindingKind::NOTICES)]
    {
        update(&root, "docs/reference/findings.md", heading, check, |old| {
            findings::table(kinds, old)
        })?;
    }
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

/// Returns the last of the `columns` cells in the row of `name`, unless it is empty. People write that cell.
fn explanation<'a>(table: &'a str, name: &str, columns: usize) -> Option<&'a str> {
    let start = format!("| `{name}` |");
    let cells = table.lines().find_map(|row| row.strip_prefix(&start))?;
    let last =
        cells.splitn(columns - 1, '|').nth(columns - 2)?.trim_end().strip_suffix('|')?.trim();
    (!last.is_empty()).then_some(last)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reference_pages_match_the_code() {
        super::generate(true).expect("up to date");
    }
}
