//! Parses the flags that take a duration.

use std::time::Duration;

use plinth_api::leases::Ttl;
use plinth_types::ParseError;

/// Parses a TTL. A bare number is in seconds, as for etcdctl.
pub(super) fn ttl(text: &str) -> Result<Ttl, ParseError> {
    text.parse().ok().and_then(Ttl::new).map_or_else(|| text.parse(), Ok)
}

/// A time such as `12h` or `90d`.
pub(super) fn time(text: &str) -> Result<Duration, String> {
    let units = [("s", 1), ("m", 60), ("h", 3_600), ("d", 86_400)];
    let seconds = units.iter().find_map(|(unit, seconds)| {
        text.strip_suffix(unit)?.parse::<u32>().ok().map(|number| u64::from(number) * seconds)
    });
    let seconds = seconds.filter(|seconds| *seconds > 0);
    seconds
        .map(Duration::from_secs)
        .ok_or_else(|| "expected a duration such as 30m, 12h or 90d".to_owned())
}

/// As [`time`], but also accepts `0` and `0s`.
pub(super) fn time_or_zero(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s") { Ok(Duration::ZERO) } else { time(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit() {
        assert_eq!(time("90d"), Ok(Duration::from_secs(90 * 86_400)));
        for wrong in ["", "90", "0s", "-1h", "h", "1y"] {
            assert!(time(wrong).is_err(), "{wrong}");
        }
    }
}
