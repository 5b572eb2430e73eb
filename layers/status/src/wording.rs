//! Lists of names in the texts of findings.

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
