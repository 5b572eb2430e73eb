//! The Markdown pages against the repository: every link and every path of code that they name is there.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::sources::collect_by_extension;

/// The pages outside of `docs/`.
const PAGES: [&str; 7] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "clients/python/README.md",
    "tests/failures.md",
    "tests/processes/golden/README.md",
];
/// What a path of code begins with.
const ROOTS: [&str; 7] =
    ["libs/", "layers/", "services/", "apps/", "tests/", "tools/", "examples/"];

fn pages(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut pages: Vec<PathBuf> = PAGES.iter().map(|name| root.join(name)).collect();
    collect_by_extension(&root.join("docs"), "md", &mut pages)?;
    Ok(pages)
}

/// Where a page's links lead, other sites left out.
fn links(text: &str) -> Vec<&str> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://")).collect()
}

/// The paths of code in backquotes.
fn paths(text: &str) -> Vec<&str> {
    let quoted = text.split('`').skip(1).step_by(2);
    let is_path = |name: &&str| {
        ROOTS.iter().any(|root| name.starts_with(root)) && !name.contains(['*', ' ', '{'])
    };
    quoted.filter(is_path).collect()
}

/// Whether a page has the heading that a link names.
fn has_heading(text: &str, anchor: &str) -> bool {
    let anchor_of = |line: &str| -> String {
        let heading = line.trim_start_matches('#').trim().to_lowercase();
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    text.lines().any(|line| line.starts_with('#') && anchor_of(line) == anchor)
}

/// Checks all pages.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut wrong = Vec::new();
    for page in pages(root)? {
        let text = std::fs::read_to_string(&page).with_context(|| page.display().to_string())?;
        let shown = page.strip_prefix(root).unwrap_or(&page).display().to_string();
        let directory = page.parent().unwrap_or(root);
        for link in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { directory.join(file) };
            let is_there = if anchor.is_empty() {
                target.exists()
            } else {
                std::fs::read_to_string(&target).is_ok_and(|text| has_heading(&text, anchor))
            };
            if !is_there {
                wrong.push(format!("{shown}: there is no {link}"));
            }
        }
        for path in paths(&text) {
            if !root.join(path).exists() {
                wrong.push(format!("{shown}: there is no {path}"));
            }
        }
    }
    Ok(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_paths_and_headings_are_found() {
        let text = "## What it *is*, now\n[a](b.md#c), [d](https://e) and `libs/f/src`, `libs/*`\n";
        assert_eq!(links(text), ["b.md#c"]);
        assert_eq!(paths(text), ["libs/f/src"]);
        assert!(has_heading(text, "what-it-is-now") && !has_heading(text, "what"));
    }

    #[test]
    fn pages_in_the_folders_of_the_manual_are_found() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let pages = pages(&root).expect("the pages");
        for page in ["docs/README.md", "docs/start/tour.md", "docs/adr/README.md"] {
            assert!(pages.contains(&root.join(page)), "{page}");
        }
    }
}
