//! The table of metrics, read from the calls that register them.
//!
//! A scrape would miss metrics: one with labels appears only after its first use, and some exist only with TLS or backups.
//! A call that this module cannot read is an error, so that no metric is silently left out.

use std::path::Path;

use anyhow::Context as _;

use crate::sources::collect;

const HEADER: &str = "| metric | type | labels | service | meaning |\n|---|---|---|---|---|\n";
/// The methods of `plinth_telemetry::Metrics` that register a metric.
const METHODS: [&str; 6] =
    ["counter", "counter_vec", "gauge", "gauge_vec", "histogram", "histogram_vec"];
/// Which services export the metrics that are registered outside of `services/`.
const EXPORTERS: [(&str, &str); 4] = [
    ("libs/service/", "all"),
    ("layers/", "gateway"),
    ("apps/node/src/certificate_monitor.rs", "all, with TLS"),
    ("apps/node/src/machine_metrics.rs", "[several](#processes-and-disks)"),
];

/// The modules whose metrics have etcd's names, without a prefix.
const ETCD_METRICS: &str = "layers/etcd-api/src/metrics";

/// Returns the table, sorted by name.
pub(super) fn table(root: &Path) -> anyhow::Result<String> {
    let mut files = Vec::new();
    for directory in ["libs", "layers", "services", "apps"] {
        collect(&root.join(directory), &mut files)?;
    }
    let mut all = Vec::new();
    for file in &files {
        let path = file.strip_prefix(root)?.display().to_string();
        if path.contains("/src/") && !path.ends_with("tests.rs") {
            all.extend(rows(&path, &std::fs::read_to_string(file)?)?);
        }
    }
    all.sort();
    Ok(format!("{HEADER}{}", all.concat()))
}

/// Returns a row for each metric that a file registers outside of its tests.
fn rows(path: &str, text: &str) -> anyhow::Result<Vec<String>> {
    let code = text.split_once("#[cfg(test)]\nmod tests {").map_or(text, |(code, _)| code);
    let mut rows = Vec::new();
    for method in METHODS {
        for (at, call) in code.match_indices(&format!(".{method}(")) {
            // A method without arguments registers nothing.
            if code[at + call.len()..].starts_with(')') {
                continue;
            }
            let strings = string_arguments(&code[..at], &code[at + call.len()..], method);
            let Some([name, help, labels @ ..]) = strings.as_deref() else {
                let line = code[..at].lines().count();
                anyhow::bail!("{path}:{line}: pass a metric's name, help and labels as literals");
            };
            let kind = method.trim_end_matches("_vec");
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            let (labels, help) = (labels.join(", "), help.trim_end_matches('.'));
            let (prefix, service) = if path.starts_with(ETCD_METRICS) {
                ("", "[etcd's port](#etcds-metrics)")
            } else {
                ("plinth_", exporter(path)?)
            };
            rows.push(format!("| `{prefix}{name}` | {kind} | {labels} | {service} | {help}. |\n"));
        }
    }
    Ok(rows)
}

/// Returns the name, help and labels of a call, given the code before it and from its first argument on.
fn string_arguments<'a>(before: &'a str, arguments: &'a str, method: &str) -> Option<Vec<&'a str>> {
    let mut strings = Vec::new();
    // The arguments without their string literals and spaces, such as `,,&[,]`.
    let mut shape = String::new();
    // Code and string literals alternate between the quotes.
    let mut pieces = arguments.split('"');
    loop {
        let code = pieces.next()?;
        let last = code.split_once(')');
        shape.extend(last.map_or(code, |(inside, _)| inside).split_whitespace());
        if last.is_some() {
            break;
        }
        strings.push(pieces.next().filter(|string| !string.contains('\\'))?);
    }
    let rest = if let Some(rest) = shape.strip_prefix(",help") {
        let (_, help) = before.rsplit_once("let help = \"")?;
        strings.insert(1, help.split_once("\";")?.0);
        rest
    } else {
        shape.strip_prefix(',').filter(|rest| rest.is_empty() || rest.starts_with(','))?
    };
    let has_literal_labels = rest.trim_end_matches([',', ']']).ends_with("&[");
    (has_literal_labels || !method.ends_with("_vec")).then_some(strings)
}

/// Returns the service that exports the metrics that a file registers.
fn exporter(path: &str) -> anyhow::Result<&str> {
    let service = path.strip_prefix("services/").and_then(|rest| rest.split('/').next());
    let listed = EXPORTERS.into_iter().find(|(prefix, _)| path.starts_with(prefix));
    service
        .or(listed.map(|(_, service)| service))
        .with_context(|| format!("{path} registers a metric: add it to EXPORTERS in {}", file!()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "services/log/src/meters.rs";

    #[test]
    fn registrations_become_rows() {
        let code = r#"let help = "Bytes (all)"; m.gauge("b", help)?;
            m.histogram_vec("t", "Time (s).", &SECONDS, &["x", "y"],)?;"#;
        let expected = [
            "| `plinth_b` | gauge |  | log | Bytes (all). |\n",
            "| `plinth_t` | histogram | `x`, `y` | log | Time (s). |\n",
        ];
        assert_eq!(rows(PATH, code).unwrap(), expected);
    }

    #[test]
    fn etcds_metrics_have_no_prefix() {
        let path = format!("{ETCD_METRICS}/member.rs");
        let rows = rows(&path, r#"m.gauge("etcd_a", "Help")"#).unwrap();
        assert!(rows[0].starts_with("| `etcd_a` | gauge |  | [etcd's port]"), "{rows:?}");
    }

    #[test]
    fn unreadable_registrations_are_errors() {
        for code in [
            r#"m.gauge(NAME, "Help")"#,
            r#"m.gauge_vec("a", HELP, &["x"])"#,
            r#"m.gauge_vec("a", "Help", &LABELS)"#,
            r#"m.gauge_vec("a", "Help", &["x", LABEL])"#,
        ] {
            assert!(rows(PATH, code).is_err(), "{code}");
        }
    }
}
