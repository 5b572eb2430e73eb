//! House rules that no compiler checks. The limit on a function's length counts only lines of code, so that nobody drops a
//! comment or a blank line to meet it. CONTRIBUTING.md states the rules.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::sources::collect;

/// The maximum lines of code in a function, including its signature.
const LONGEST_FUNCTION: usize = 75;
/// Where code stands.
const ROOTS: [&str; 7] = ["libs", "layers", "services", "apps", "tests", "tools", "examples"];
/// Paths and modules that only Linux has.
const LINUX_PATHS: [&str; 5] = ["\"/proc/", "\"/proc\"", "\"/sys/", "\"/sys\"", "os::linux"];
/// Names in rustix, tokio and std that Apple's systems lack. The list covers the likely ones, and is not complete.
const LINUX_NAMES: &[&str] = &[
    "MemfdFlags",
    "PidfdFlags",
    "PipeFlags",
    "copy_file_range",
    "epoll",
    "eventfd",
    "fadvise",
    "fcntl_add_seals",
    "fcntl_setpipe_size",
    "from_abstract_name",
    "inotify",
    "memfd_create",
    "openat2",
    "pidfd_getfd",
    "pidfd_open",
    "pidfd_send_signal",
    "pipe_with",
    "prlimit",
    "sched_getaffinity",
    "sched_setaffinity",
    "set_child_subreaper",
    "set_parent_process_death_signal",
    "set_quickack",
    "socket_peercred",
    "statx",
    "syncfs",
    "sysinfo",
    "timerfd_create",
    // rustix emulates this one there, but the journal relies on Linux's semantics.
    "fallocate",
];

/// What stands in a file that should not.
#[derive(Debug, PartialEq, Eq)]
struct Fault {
    line: usize,
    what: String,
}

/// A function's name, first line and lines of code.
struct Function {
    name: String,
    line: usize,
    length: usize,
}

/// Returns false for a line that is blank or has only a comment.
fn is_code(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with("//")
}

/// The functions of a file as rustfmt writes it: from the line with `fn` to the brace that stands
/// as far in.
fn functions(text: &str) -> Vec<Function> {
    let mut open: Vec<(usize, String, usize, usize)> = Vec::new();
    let mut found = Vec::new();
    let lines = text.lines().enumerate().filter(|(_, line)| is_code(line));
    for (position, (index, line)) in lines.enumerate() {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        let modifiers = ["pub ", "pub(crate) ", "pub(super) ", "const ", "async ", "unsafe "];
        let mut rest = code;
        while let Some(shorter) = modifiers.iter().find_map(|word| rest.strip_prefix(word)) {
            rest = shorter;
        }
        if let Some(signature) = rest.strip_prefix("fn ") {
            let name = signature.split(['(', '<']).next().unwrap_or_default().to_owned();
            if !(code.ends_with(';') || code.ends_with('}')) {
                open.push((indent, name, index + 1, position));
            }
        } else if code == "}" && open.last().is_some_and(|(depth, ..)| *depth == indent) {
            let Some((_, name, line, start)) = open.pop() else { continue };
            found.push(Function { name, line, length: position + 1 - start });
        } else if code.ends_with(';') && open.last().is_some_and(|(depth, ..)| *depth == indent) {
            // The end of a signature without a body.
            open.pop();
        }
    }
    found
}

/// What is wrong with a file of code.
fn faults(text: &str, is_test: bool) -> Vec<Fault> {
    // Put together, so that this file has none of them.
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let waived = ["unwrap_used", "expect_used", "disallowed_methods", "unsafe_code"];
    let mut faults = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let mut fault = |what: String| faults.push(Fault { line: index + 1, what });
        for word in words {
            if line.split(|c: char| !c.is_ascii_alphanumeric()).any(|part| part == word) {
                fault(format!("{word}: open an issue, or do it"));
            }
        }
        let code = line.trim_start();
        // One that another command runs says which.
        if code.starts_with(concat!("#[ig", "nore")) && !code.contains("make ") {
            fault("a test that does not run shows nothing".to_owned());
        }
        if !is_test && (code.starts_with("#[allow(") || code.starts_with("#![allow(")) {
            for lint in waived.iter().filter(|lint| code.contains(**lint)) {
                fault(format!("{lint} may only be waived with #[expect(…, reason = …)]"));
            }
        }
        let mark = code.trim_start_matches('/').trim();
        if code.starts_with("//") && mark.len() > 8 && mark.chars().all(|c| "-=*#".contains(c)) {
            fault("a banner: a module is a better border".to_owned());
        }
    }
    faults
}

/// Finds Linux-only calls in the product's source outside `libs/os`. `path` is relative to the repository's root.
fn portability_faults(path: &Path, text: &str) -> Vec<Fault> {
    let is_product =
        ["libs", "layers", "services", "apps"].iter().any(|root| path.starts_with(root));
    let is_test = path.iter().any(|part| part == "tests" || part == "tests.rs");
    if !is_product || is_test || path.starts_with("libs/os") {
        return Vec::new();
    }

    let mut faults = Vec::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| is_code(line)) {
        let code = line.split_once(" // ").map_or(line, |(code, _comment)| code);
        let mut words = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let linux_name = words.find(|word| LINUX_NAMES.contains(word));
        let linux_path = LINUX_PATHS.into_iter().find(|prefix| code.contains(*prefix));

        if let Some(name) = linux_name.or(linux_path) {
            let name = name.trim_matches('"');
            let what = format!("{name} is specific to Linux: move the call to libs/os");
            faults.push(Fault { line: index + 1, what });
        }
    }
    faults
}

/// Checks every file of code.
pub(crate) fn tidy() -> anyhow::Result<()> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    for name in ROOTS {
        collect(&root.join(name), &mut files)?;
    }
    let mut wrong = Vec::new();
    let mut longest_function = 0;
    for path in &files {
        let shown = path.strip_prefix(&root).unwrap_or(path).display().to_string();
        let text = std::fs::read_to_string(path).with_context(|| shown.clone())?;
        for Function { name, line, length } in functions(&text) {
            longest_function = longest_function.max(length);
            if length > LONGEST_FUNCTION {
                let limit = LONGEST_FUNCTION;
                wrong.push(format!(
                    "{shown}:{line}: {name} has {length} lines of code, more than {limit}"
                ));
            }
        }
        let is_root = path.ends_with("src/lib.rs") || path.ends_with("src/main.rs");
        if is_root && !text.starts_with("//!") {
            wrong.push(format!("{shown}: does not open by saying what the crate is"));
        }
        let is_test = path.components().any(|part| part.as_os_str() == "tests");
        wrong.extend(
            faults(&text, is_test)
                .into_iter()
                .chain(portability_faults(Path::new(&shown), &text))
                .map(|Fault { line, what }| format!("{shown}:{line}: {what}")),
        );
    }
    wrong.extend(crate::failures::check(&root)?);
    wrong.extend(crate::targets::check()?);
    wrong.extend(crate::links::check(&root)?);
    anyhow::ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!(
        "{} files; the longest function has {longest_function} of {LONGEST_FUNCTION} lines of code",
        files.len()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_house_is_tidy() {
        tidy().expect("tidy");
    }

    #[test]
    fn each_rule_is_seen_to_be_broken() {
        let broken = [
            concat!("// TO", "DO: later"),
            concat!("    #[ig", "nore]"),
            "#[allow(clippy::unwrap_used)]",
            "// ------------",
        ];
        for text in broken {
            assert_eq!(faults(text, false).len(), 1, "{text}");
        }
        let fine = ["// - a list", "let todo = 1;", "//! # Errors", "#[allow(dead_code)]"];
        for text in fine {
            assert_eq!(faults(text, false), [], "{text}");
        }
    }

    #[test]
    fn linux_only_calls_are_refused_in_the_product_outside_libs_os() {
        let count = |path: &str, text: &str| portability_faults(Path::new(path), text).len();
        let linux_only = [
            r#"read(format!("/proc/{pid}/stat"))"#,
            r#"read_dir("/proc")"#,
            r#"read("/sys/fs/cgroup/memory.max")"#,
            "use std::os::linux::net::SocketAddrExt as _;",
            "use rustix::process::{Pid, pidfd_open};",
        ];
        for text in linux_only {
            for path in ["libs/a/src/lib.rs", "services/a/src/lib.rs", "apps/a/src/main.rs"] {
                assert_eq!(count(path, text), 1, "{path}: {text}");
            }
            for path in ["libs/os/src/linux.rs", "libs/a/tests/a.rs", "tools/a/src/main.rs"] {
                assert_eq!(count(path, text), 0, "{path}: {text}");
            }
        }

        for text in ["/// Uses pidfd_open.", "a(); // Not fadvise.", r#"get("/system/a")"#] {
            assert_eq!(count("libs/a/src/lib.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn comments_and_blank_lines_are_free() {
        let text = "/// Doc.\nfn one() {\n    // Why.\n    a(); // Counts.\n\n    b();\n}\n";
        let found: Vec<_> = functions(text).into_iter().map(|f| (f.line, f.length)).collect();
        assert_eq!(found, [(2, 4)]);
    }

    #[test]
    fn functions_are_measured_from_signature_to_brace() {
        let text = "impl A {\n    pub(crate) async fn one(\n        a: u8,\n    ) -> u8 {\n        a\n    }\n\n    fn declared();\n}\n\nfn two() {\n    if true {\n    }\n}\n";
        let found: Vec<_> =
            functions(text).into_iter().map(|f| (f.name, f.line, f.length)).collect();
        assert_eq!(found, [("one".to_owned(), 2, 5), ("two".to_owned(), 11, 4)]);
    }
}
