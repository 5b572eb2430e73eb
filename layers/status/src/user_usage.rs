//! Sums what the gateways report about each user. No I/O.

use std::collections::BTreeMap;

use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::usage::UserUsage;
use plinth_types::UserName;
use serde::{Deserialize, Serialize};

/// One user's figures at one gateway. The counters begin with the gateway's start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct UserActivity {
    /// The number of the user's requests.
    pub requests: u64,
    /// The bytes that have counted towards the user's limit on bytes.
    pub bytes: u64,
    /// The total time that requests have waited, in milliseconds.
    pub waited_ms: u64,
    /// The number of requests that were refused because of overload, or of a limit other than the quota.
    pub refusals: u64,
    /// The number of writes that were refused because of the storage quota.
    pub quota_refusals: u64,
    /// The number of requests that are waiting now.
    pub waiting: u64,
    /// The number of open watches.
    pub watches: u64,
    /// The bytes of leases at the last measurement of the user's quota.
    pub record_bytes: u64,
    /// The total bytes at that measurement, if they had reached the quota.
    pub full_bytes: Option<u64>,
}

impl UserActivity {
    /// Returns the user's stored bytes, given an estimate of its keys and values.
    pub fn stored_bytes(&self, estimate: Option<u64>) -> Option<u64> {
        self.full_bytes.or(estimate.map(|bytes| bytes + self.record_bytes))
    }
}

/// Two consecutive reports of one gateway.
pub struct ReportPair<'a> {
    /// `None` if the gateway did not respond the first time.
    pub before: Option<&'a BTreeMap<UserName, UserActivity>>,
    /// The later report.
    pub after: &'a BTreeMap<UserName, UserActivity>,
}

/// Returns a user's usage from reports that are `seconds` apart.
pub fn sum_usage(
    name: &UserName,
    quota_bytes: Option<u64>,
    estimate: Option<u64>,
    gateways: &[ReportPair<'_>],
    seconds: f64,
) -> UserUsage {
    let mut sum = UserActivity::default();
    for pair in gateways {
        let Some(after) = pair.after.get(name) else { continue };
        if let Some(before) = pair.before {
            // A counter that has fallen belongs to a gateway that has restarted.
            let before = before.get(name).copied().unwrap_or_default();
            sum.requests += after.requests.saturating_sub(before.requests);
            sum.bytes += after.bytes.saturating_sub(before.bytes);
        }
        sum.waited_ms += after.waited_ms;
        sum.refusals += after.refusals;
        sum.quota_refusals += after.quota_refusals;
        sum.waiting += after.waiting;
        sum.watches += after.watches;

        // All gateways measure the same rows.
        sum.record_bytes = sum.record_bytes.max(after.record_bytes);
        sum.full_bytes = sum.full_bytes.max(after.full_bytes);
    }

    UserUsage {
        name: name.clone(),
        stored_bytes: sum.stored_bytes(estimate),
        quota_bytes,
        full: sum.full_bytes.is_some(),
        requests_per_second: sum.requests as f64 / seconds,
        bytes_per_second: sum.bytes as f64 / seconds,
        waiting: sum.waiting,
        waited_ms: sum.waited_ms,
        watches: sum.watches,
        refusals: sum.refusals,
        quota_refusals: sum.quota_refusals,
    }
}

/// Returns the finding about full users. It names none, because status, events and metrics check no grants.
pub(super) fn quota_finding(full_users: u32) -> Option<Finding> {
    let cause = match full_users {
        0 => return None,
        1 => "a user has reached its storage quota".to_owned(),
        count => format!("{count} users have reached their storage quotas"),
    };
    let finding = Finding::new(FindingKind::QuotaReached, cause)
        .effect("a full user can update and delete its keys, but cannot add any")
        .action("`plinth users usage` shows who is full, and `plinth users limit` raises a quota");
    Some(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_need_two_reports_and_storage_is_not_summed() {
        let name: UserName = "acme".parse().unwrap();
        let report = |requests, full_bytes| {
            let activity = UserActivity {
                requests,
                full_bytes,
                watches: 2,
                record_bytes: 5,
                ..UserActivity::default()
            };
            BTreeMap::from([(name.clone(), activity)])
        };
        let [few, many, full] = [report(10, None), report(30, None), report(900, Some(120))];
        let gateways = [
            ReportPair { before: Some(&few), after: &many },
            ReportPair { before: Some(&many), after: &few },
            ReportPair { before: None, after: &full },
        ];

        let usage = sum_usage(&name, Some(100), Some(70), &gateways, 2.0);
        assert_eq!((usage.requests_per_second, usage.watches), (10.0, 6));
        assert_eq!((usage.full, usage.stored_bytes), (true, Some(120)));

        let usage = sum_usage(&name, Some(100), Some(70), &gateways[..2], 2.0);
        assert_eq!((usage.full, usage.stored_bytes), (false, Some(75)));
    }
}
