//! Parses the flags that take a duration.
//!
//! A duration is a number and a unit, such as `30s` or `1.5h`. A bare number is in seconds, unless the flag's name has
//! another unit.

use std::ops::RangeInclusive;
use std::time::Duration;

use plinth_api::leases::Ttl;
use plinth_tls::MAX_DAYS;
use plinth_types::parse_duration;

/// The seconds of a flag without an upper bound. Adding them to the present time cannot overflow.
pub(crate) const UNBOUNDED: u64 = u32::MAX as u64 * 86_400;

/// Returns a parser for a whole number of seconds within these bounds.
pub(crate) fn seconds(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    move |text| match parse_duration(text, "s") {
        Some(time) if time.subsec_nanos() == 0 && bounds.contains(&time.as_secs()) => {
            Ok(time.as_secs())
        }
        _ => {
            let limits = match (*bounds.start(), *bounds.end()) {
                (0, UNBOUNDED) => String::new(),
                (min, UNBOUNDED) => format!(" of at least {min}s"),
                (min, max) => format!(" from {min}s to {max}s"),
            };
            Err(format!("expected a duration{limits} in whole seconds, such as 30, 30s or 5m"))
        }
    }
}

/// Parses a positive duration.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
    seconds(1..=UNBOUNDED)(text).map(Duration::from_secs)
}

/// As [`time`], but also accepts zero.
pub(crate) fn time_or_zero(text: &str) -> Result<Duration, String> {
    seconds(0..=UNBOUNDED)(text).map(Duration::from_secs)
}

/// Parses a backup's retention period or a token's lifetime. These need a unit: `30` is meant as days, and as seconds it would
/// delete the backup's history.
pub(crate) fn long_time(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok() {
        return Err(format!("this period needs a unit, such as {text}d or {text}h"));
    }
    time(text)
}

/// Parses a TTL.
pub(crate) fn ttl(text: &str) -> Result<Ttl, &'static str> {
    let seconds = seconds(0..=UNBOUNDED)(text).ok();
    seconds
        .and_then(Ttl::new)
        .ok_or("expected whole seconds from 1s to 366d, such as 30, 30s or 5m")
}

/// Parses a duration of up to a day, which may have fractions of a second.
pub(crate) fn precise(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text, "s") {
        Some(time) if time <= Duration::from_secs(86_400) => Ok(time),
        _ => Err("expected a duration from 0 to 86400 seconds, such as 30, 30s or 500ms"),
    }
}

/// Parses a whole number of milliseconds.
pub(crate) fn milliseconds(text: &str) -> Option<u64> {
    let time = parse_duration(text, "ms")?;
    if !time.subsec_nanos().is_multiple_of(1_000_000) {
        return None;
    }
    time.as_millis().try_into().ok()
}

/// Parses the lifetime of a certificate, and returns it in days.
pub(crate) fn certificate_days(text: &str) -> Result<u32, String> {
    let whole = parse_duration(text, "d").filter(|time| time.as_secs().is_multiple_of(86_400));
    match whole.map(|time| u32::try_from(time.as_secs() / 86_400)) {
        Some(Ok(days @ 1..=MAX_DAYS)) => Ok(days),
        _ => Err(format!("expected whole days from 1 to {MAX_DAYS}, such as 90 or 90d")),
    }
}

/// Parses the threshold for slow requests, and returns it in milliseconds.
pub(crate) fn slow_request_ms(text: &str) -> Result<usize, &'static str> {
    match milliseconds(text) {
        Some(ms @ 1..=60_000) => Ok(ms as usize),
        _ => Err("expected whole milliseconds from 1 to 60000, such as 100, 100ms or 2s"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;

    /// Returns the parsed command, or `None` if it is refused. `value` replaces the `%` in the line.
    fn parsed(line: &str, value: &str) -> Option<String> {
        let line = format!("plinth {}", line.replace('%', value));
        Cli::try_parse_from(line.split(' ')).ok().map(|cli| format!("{cli:?}"))
    }

    #[test]
    fn every_flag_takes_seconds_with_or_without_a_unit() {
        for line in [
            "backup start s3://b --interval %",
            "bench --duration %",
            "bench --timeout %",
            "bench --warm-up %",
            "drill freeze --seconds %",
            "health --timeout %",
            "import file --etcd-ttl %",
            "lease grant %",
            "lock job --timeout % true",
            "lock job --ttl % true",
            "node --join a --founding-wait %",
            "node --join a --lock-patience %",
            "node --join a --stop-wait %",
            "nodes keep a --timeout %",
            "promote --lease-grace %",
            "put k v --ttl %",
            "top --seconds %",
            "up --ready-timeout %",
        ] {
            let bare = parsed(line, "30").expect(line);
            for same in ["30s", "0.5m", "30000ms"] {
                assert_eq!(parsed(line, same).as_ref(), Some(&bare), "{line}: {same}");
            }
            for wrong in ["", "s", "-30", "30y", "30sec", "inf", "NaN", "1e300"] {
                assert_eq!(parsed(line, wrong), None, "{line}: {wrong}");
            }
        }
    }

    #[test]
    fn a_bare_number_is_never_taken_in_a_surprising_unit() {
        assert_eq!(["250", "250ms", "0.25s"].map(slow_request_ms), [Ok(250); 3]);

        assert_eq!(["2", "2d", "48h"].map(certificate_days), [Ok(2), Ok(2), Ok(2)]);
        assert!(["0", "36h", "821"].iter().all(|text| certificate_days(text).is_err()));

        assert_eq!(long_time("30d"), Ok(Duration::from_secs(30 * 86_400)));
        assert_eq!(parsed("backup start s3://b --retention %", "30"), None);

        assert!(parsed("events --since %", "30").is_some());
        assert_eq!(parsed("events --since %", "1798000000"), None);
    }

    #[test]
    fn bounds_and_fractions_are_refused_instead_of_rounded() {
        let accepts = |text| seconds(5..=60)(text).is_ok();
        assert!(accepts("5") && accepts("1m"));
        assert!(!accepts("4") && !accepts("61s") && !accepts("5500ms"));

        assert!(time("0").is_err() && ttl("367d").is_err());
        assert_eq!(time_or_zero("0"), Ok(Duration::ZERO));
        assert_eq!(precise("0.25"), Ok(Duration::from_millis(250)));
    }
}
