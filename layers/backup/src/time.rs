//! Times as operators read and write them.

use chrono::{DateTime, SecondsFormat};
use plinth_system_config::backup::Point;

/// Formats a time as in `2026-12-25T09:30:00.250Z`.
#[must_use]
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(
        || format!("{unix_ms} ms"),
        |it| it.to_rfc3339_opts(SecondsFormat::Millis, true),
    )
}

/// Formats a point as its time and its version.
#[must_use]
pub fn format_point(point: Point) -> String {
    format!("{} (version {})", format_time(point.unix_ms), point.version)
}

/// Parses an RFC 3339 time, whose seconds may be left out. The zone is required: a guess could restore the wrong hour.
#[must_use]
pub fn parse_time(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_uppercase().replace("UTC", "Z").replace('T', " ");
    let time = ["%F %T%.f %#z", "%F %R %#z"]
        .iter()
        .find_map(|form| DateTime::parse_from_str(&text, form).ok())?;
    u64::try_from(time.timestamp_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_zone_and_may_omit_seconds() {
        let expected = 1_798_191_000_000;
        assert_eq!(format_time(expected), "2026-12-25T09:30:00.000Z");
        for text in [
            "2026-12-25 09:30Z",
            "2026-12-25T09:30:00.000Z",
            "2026-12-25 09:30:00 UTC",
            "2026-12-25t10:30:00+01:00",
            "2026-12-25 04:30 -0500",
        ] {
            assert_eq!(parse_time(text), Some(expected), "{text}");
        }
        for text in ["2026-12-25 09:30", "2026-12-25", "1969-01-01 00:00Z", "yesterday"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
