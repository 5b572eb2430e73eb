//! The table of parameters. Names, defaults, bounds and timing come from the code. The last column is advice for operators,
//! which the code does not have, so it is edited on the page and carried over.

use anyhow::Context as _;
use plinth_system_config::{Applied, Parameter, Parameters};

const HEADER: &str =
    "| parameter | default | bounds | applies | meaning |\n|---|---|---|---|---|\n";

/// Returns the table, with the meanings of the `old` one.
pub(super) fn table(old: &str) -> anyhow::Result<String> {
    let mut table = HEADER.to_owned();
    for Parameter { name, value, least, most, applied } in Parameters::of_new_cluster().all() {
        let meaning = super::explanation(old, name, 5).with_context(|| {
            format!(
                "docs/reference/parameters.md does not explain {name}: add the row \"| `{name}` | | | | Its meaning. |\" \
                 and run `cargo xtask docs`"
            )
        })?;
        let [default, least, most] = [value, least, most].map(|it| format_value(name, it));
        let applies = match applied {
            Applied::Live => "live",
            Applied::NewEpoch => "new epoch",
        };
        table += &format!("| `{name}` | {default} | {least} to {most} | {applies} | {meaning} |\n");
    }
    Ok(table)
}

/// Formats bytes in the largest unit that is exact, and other numbers with thousands separators.
fn format_value(name: &str, value: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|(shift, _)| value > 0 && value.trailing_zeros() >= *shift);
    match unit {
        Some((shift, unit)) if name.contains("bytes") => format!("{} {unit}", value >> shift),
        _ if value < 1_000 => value.to_string(),
        _ => format!("{},{:03}", format_value("", value / 1_000), value % 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_without_a_meaning_is_an_error() {
        let error = table("| `replication` | | | | Copies. |\n| `logs` | 3 | | | |\n").unwrap_err();
        assert!(error.to_string().contains("does not explain logs"), "{error}");
    }
}
