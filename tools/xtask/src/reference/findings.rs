//! The tables of findings. Kinds and severities come from the code. The last column is edited on the page and carried over.

use anyhow::Context as _;
use plinth_api::diagnosis::FindingKind;

/// Returns the table of `kinds`, with the causes of the `old` one.
pub(super) fn table(kinds: &[FindingKind], old: &str) -> anyhow::Result<String> {
    let mut table = "| kind | severity | cause |\n|---|---|---|\n".to_owned();
    for kind in kinds {
        let name = kind.name();
        let cause = super::explanation(old, name, 3).with_context(|| {
            format!(
                "docs/reference/findings.md does not explain {name}: add the row \"| `{name}` | | Its cause. |\" and run \
                 `cargo xtask docs`"
            )
        })?;
        table += &format!("| `{name}` | {} | {cause} |\n", kind.severity().name());
    }
    Ok(table)
}
