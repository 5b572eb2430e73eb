//! Lists the rows of `\xff/system` for people. A listing of keys would show them in base64, because `\xff` is not text.

use std::fmt::Write as _;
use std::time::Duration;

use plinth_api::events::ClusterEvent;
use plinth_client::{ClientError, RangeOptions};
use plinth_telemetry::escape_controls;
use plinth_types::{Key, KeyRange, SYSTEM_SHARD};

use super::readiness::Readiness;

const PAGE_ROWS: usize = 500;

/// Returns a line for each row of the configuration, all at one version: the escaped key, a tab, and the value, which is JSON.
/// Only administrators may see them.
///
/// # Errors
/// The system shard cannot be read `within` this time.
pub async fn list_rows(readiness: &Readiness, within: Duration) -> Result<String, ClientError> {
    let transaction = readiness.database().begin(within);
    transaction.read_system_keys();

    // The history of events comes last, and has its own route.
    let mut range = KeyRange::new(Key::from_static(SYSTEM_SHARD), ClusterEvent::rows().from);
    let mut text = String::new();
    loop {
        let options = RangeOptions { limit: PAGE_ROWS, ..RangeOptions::default() };
        let page = transaction.get_range(&range, options).await?;
        for row in &page.items {
            let key = row.key.as_bytes().escape_ascii();
            let value = String::from_utf8_lossy(row.value.as_bytes());
            // Writing to a string does not fail.
            let _ = writeln!(text, "{key}\t{}", escape_controls(&value, &[]));
        }

        let Some(last) = page.items.last().filter(|_| page.more) else { return Ok(text) };
        range.from = last.key.successor();
    }
}
