//! The commands of `docs/operate/compose.md`, as they stand there.

use anyhow::{Context as _, ensure};

/// The lines of code in a section of the page.
///
/// # Errors
/// There is no such section, or no line in it.
pub fn commands(page: &str, heading: &str) -> anyhow::Result<Vec<String>> {
    let (_, section) = page
        .split_once(&format!("## {heading}\n"))
        .with_context(|| format!("the page has no section {heading:?}"))?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let code = section.lines().filter_map(|line| line.strip_prefix("    "));
    let commands: Vec<String> =
        code.map(|line| line.split("  #").next().unwrap_or_default().trim().to_owned()).collect();
    ensure!(!commands.is_empty(), "the page's section {heading:?} has no commands");
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_of_the_one_section_without_its_comments() {
        let page = "# X\n\n    no\n\n## Start and use it\n\n    curl a   # b\n    curl c#d\n\nText\n\n## Y\n\n    no\n";
        assert_eq!(commands(page, "Start and use it").unwrap(), ["curl a", "curl c#d"]);
        assert!(commands("# X\n", "Y").is_err());
    }
}
