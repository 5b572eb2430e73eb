//! Generates the manual's measured figures and charts from the results files of `make bench` in `docs/performance/`.
//!
//! A page asks for a block with `<!-- bench:NAME --><!-- /bench -->`. The text between the two comments is replaced.

mod blocks;
mod charts;
mod commands;
mod format;
mod kubernetes;
mod results;
mod samples;
mod tenants;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};

use self::results::Results;

const RESULTS: &str = "docs/performance";
const PAGES: [&str; 4] = [
    "README.md",
    "docs/reference/performance.md",
    "docs/internals/benchmarks.md",
    "docs/operate/sizing.md",
];
const BEGIN: &str = "<!-- bench:";
const END: &str = "<!-- /bench -->";

/// Rewrites the blocks and charts. With `check`, changes nothing and fails if one is out of date.
pub(crate) fn generate(check: bool) -> anyhow::Result<()> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |file: &str| {
        std::fs::read_to_string(root.join(file)).with_context(|| format!("cannot read {file}"))
    };

    let mut runs = BTreeMap::new();
    for entry in std::fs::read_dir(root.join(RESULTS))? {
        let file = format!("{RESULTS}/{}", entry?.file_name().display());
        let run = serde_json::from_str(&read(&file)?);
        runs.insert(file.clone(), run.with_context(|| format!("cannot parse {file}"))?);
    }
    let results = Results::select(&runs)?;

    let mut files = vec![
        ("docs/images/rates.svg", charts::rates(&results)),
        ("docs/images/failures.svg", charts::failures(&results)),
    ];
    for page in PAGES {
        files.push((page, fill(&read(page)?, &results)?));
    }

    for (file, text) in files {
        if read(file).unwrap_or_default() != text {
            ensure!(!check, "{file} differs from {RESULTS}: run `cargo xtask docs`");
            std::fs::write(root.join(file), text)
                .with_context(|| format!("cannot write {file}"))?;
        }
    }
    Ok(())
}

/// Returns a page with all its blocks replaced.
fn fill(page: &str, results: &Results) -> anyhow::Result<String> {
    let mut pieces = page.split(BEGIN);
    let mut filled = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = piece.split_once(" -->").context("a block's comment is not closed")?;
        let (_, after) =
            rest.split_once(END).with_context(|| format!("block {name} lacks {END}"))?;

        // A comment at the start of a line turns Markdown off for that line. Other blocks are part of a sentence.
        let gap = if filled.ends_with('\n') { "\n\n" } else { "" };
        let block = blocks::render(name, results)?;
        filled += &format!("{BEGIN}{name} -->{gap}{block}{gap}{END}{after}");
    }
    Ok(filled)
}
