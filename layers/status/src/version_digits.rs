//! Warns before versions outgrow the 14 digits that Lua's JSON library writes. No I/O.
//!
//! The warning is a notice and not a finding, because it never ends and most clusters have no such client.

use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_types::{VERSIONS_PER_SECOND, Version};

/// The first version with 15 digits.
const LIMIT: Version = Version(100_000_000_000_000);
/// Leaves the operator almost a year.
const WARN_FROM: Version = Version(70_000_000_000_000);

/// Returns a notice if the latest version is near the limit or beyond it.
pub(super) fn notice(latest: Version) -> Option<Finding> {
    if latest < WARN_FROM {
        return None;
    }

    let cause = if latest < LIMIT {
        let days = (LIMIT.0 - latest.0).div_ceil(86_400 * VERSIONS_PER_SECOND);
        let unit = if days == 1 { "day" } else { "days" };
        format!("with steady writes, versions will exceed 14 digits in about {days} {unit}")
    } else {
        "versions have more than 14 digits".to_owned()
    };
    let effect = "etcd clients that round revisions to 14 digits, such as APISIX, can miss or repeat events beyond that limit";
    let action = "if you have such a client, move its keys to a new cluster with `plinth export` and `plinth import`, and restart it";
    Some(Finding::new(FindingKind::LongVersions, cause).effect(effect).action(action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_counts_down_and_outlasts_the_limit() {
        let cause = |version| notice(version).map(|it| it.cause);
        assert_eq!(cause(WARN_FROM.minus(1)), None);
        assert!(cause(WARN_FROM).unwrap().ends_with("in about 348 days"));
        assert!(cause(LIMIT.minus(1)).unwrap().ends_with("in about 1 day"));
        assert_eq!(cause(LIMIT).unwrap(), "versions have more than 14 digits");
    }
}
