//! The severities of findings, and lists of names in their texts.

pub(super) const CRITICAL: &str = "critical";
pub(super) const WARNING: &str = "warning";
pub(super) const INFO: &str = "info";

/// Coordinators and directors of all releases name this command when they may need an operator.
pub(super) const RECOVER: &str = "`plinth recover`";

/// Formats names as `a, b and c`.
pub(super) fn list(names: &[impl ToString]) -> String {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Formats names as `a is` or `a and b are`.
pub(super) fn are(names: &[impl ToString]) -> String {
    format!("{} {}", list(names), if names.len() == 1 { "is" } else { "are" })
}
