//! Adds the length of an outage to the event of the recovery that ended it. Pure.
//!
//! A gateway cannot tell an outage from being cut off. Its measurement therefore counts only up to the recovery's end,
//! and the shortest one wins.

use plinth_api::events::{ClusterEvent, Outage, RECOVERY};

/// A gateway that reaches an epoch later than this after its recovery was cut off, and is ignored.
const MAX_DELAY_MS: u64 = 5_000;

/// Returns the recovery's new event, or `None` if the report changes nothing.
pub(super) fn amend(
    stored: &[ClusterEvent],
    outage: Outage,
    now_unix_ms: u64,
) -> Option<ClusterEvent> {
    let event = stored.iter().find(|it| it.kind == RECOVERY && it.epoch == outage.epoch)?;
    let recovered_unix_ms = event.unix_ms.saturating_add(event.duration_ms?);
    let delay_ms =
        now_unix_ms.saturating_sub(outage.ended_ms_ago).saturating_sub(recovered_unix_ms);
    let length_ms = outage.duration_ms.saturating_sub(delay_ms);
    if delay_ms > MAX_DELAY_MS || length_ms < Outage::SHORTEST_MS {
        return None;
    }

    let is_shortest = event.unavailable_ms.is_none_or(|known_ms| length_ms < known_ms);
    is_shortest.then(|| ClusterEvent { unavailable_ms: Some(length_ms), ..event.clone() })
}

#[cfg(test)]
mod tests {
    use plinth_system_config::Stamp;

    use super::*;

    #[test]
    fn the_time_for_which_a_gateway_was_cut_off_is_no_outage() {
        // The recovery ends at second 100, and the report arrives at second 120.
        let length = |unavailable_ms, duration_ms, ended_ms_ago| {
            let event = ClusterEvent::new(RECOVERY, Stamp::default(), 0, 99_800, "");
            let outage = Outage { epoch: event.epoch, duration_ms, ended_ms_ago };
            let stored = [ClusterEvent { duration_ms: Some(200), unavailable_ms, ..event }];
            amend(&stored, outage, 120_000).and_then(|event| event.unavailable_ms)
        };
        assert_eq!(length(None, 10_100, 19_900), Some(10_000));
        assert_eq!(length(None, 3_500, 17_000), None, "cut off during a quick failover");
        assert_eq!(length(None, 60_000, 1_000), None, "cut off until long after the recovery");
        assert_eq!(length(Some(10_000), 60_000, 20_000), None, "cut off before the outage");
        assert_eq!(length(Some(60_000), 10_000, 20_000), Some(10_000));
    }
}
