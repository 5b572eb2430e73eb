//! Checks that no test is hidden by a manifest.
//!
//! Cargo builds a test executable for each library and program, and runs rustdoc on each library, unless the manifest sets
//! `test = false` or `doctest = false`. Crates without tests or examples set these to save time. A test that is added later
//! would then never run.

use cargo_metadata::{MetadataCommand, Target};

use crate::sources::collect;

fn has_test(text: &str) -> bool {
    let is_attribute = |line: &str| line == "#[test]" || line.starts_with("#[tokio::test");
    text.lines().map(str::trim).any(is_attribute)
}

/// Returns true if a doc comment has a block of Rust code.
fn has_example(text: &str) -> bool {
    let comments = text
        .lines()
        .map(str::trim)
        .filter_map(|line| line.strip_prefix("///").or_else(|| line.strip_prefix("//!")));
    let fences = comments.filter_map(|comment| comment.trim().strip_prefix("```"));
    fences.step_by(2).any(|language| !["text", "json", "sh"].contains(&language))
}

/// Returns the text of a target's files. A program beside a library is taken to be a single file.
fn sources(target: &Target, has_library: bool) -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    match target.src_path.parent() {
        Some(directory) if target.is_lib() || !has_library => {
            collect(directory.as_std_path(), &mut files)?;
        }
        _ => files.push(target.src_path.clone().into()),
    }
    Ok(files.iter().map(std::fs::read_to_string).collect::<Result<_, _>>()?)
}

/// Returns a message for each target whose tests or examples do not run.
pub(crate) fn check() -> anyhow::Result<Vec<String>> {
    let mut wrong = Vec::new();
    for package in MetadataCommand::new().no_deps().exec()?.packages {
        let has_library = package.targets.iter().any(Target::is_lib);
        for target in package.targets.iter().filter(|target| target.is_lib() || target.is_bin()) {
            let texts = sources(target, has_library)?;
            let (manifest, name) = (&package.manifest_path, &target.name);

            if !target.test && texts.iter().any(|text| has_test(text)) {
                wrong.push(format!("{manifest}: {name} has tests; remove `test = false`"));
            }
            if target.is_lib() && !target.doctest && texts.iter().any(|text| has_example(text)) {
                wrong.push(format!("{manifest}: {name} has examples; remove `doctest = false`"));
            }
        }
    }
    Ok(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_and_examples_are_recognized() {
        assert!(has_test("    #[test]\n") && has_test("#[tokio::test(start_paused = true)]"));
        assert!(!has_test("#[cfg(test)]\nmod samples;"));

        assert!(has_example("//! ```\n//! a();\n//! ```"));
        assert!(has_example("/// ```text\n/// ```\n/// ```no_run\n/// ```"));
        assert!(!has_example("/// ```text\n/// a\n/// ```\n// ```"));
    }
}
