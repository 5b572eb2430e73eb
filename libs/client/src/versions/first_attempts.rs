//! Decides whether a transaction's first attempt reads at a cached version (ADR 16).
//!
//! The commit checks such an attempt's reads, so this choice affects only the speed. An attempt that wins saves the request
//! for a read version, and one that loses wastes a commit. The version's age predicts little: a Kubernetes object is rarely
//! written twice in two seconds, but a counter behind a load balancer is outdated at once. So any version is used that the
//! resolvers still remember, and losses suspend the cache for a growing number of attempts.

use std::time::Duration;

use plinth_types::Version;
use tokio::time::Instant;

/// How long a version is used. The rest of the resolvers' window, of five seconds by default, is left for the transaction.
pub(crate) const CACHED_AGE: Duration = Duration::from_secs(2);
/// The maximum number of attempts that ask for a read version after a loss.
const MAX_SUSPENSION: u32 = 32;

/// The newest version that the client has heard of, and the results of the attempts at such versions.
#[derive(Default)]
pub(super) struct FirstAttempts {
    /// The newest version that a watch has reached, and when. It may come from a replica that is behind, so it must not
    /// serve to judge replicas, as the proxies' versions do.
    watched: Option<(Version, Instant)>,
    /// The length of the last suspension, or 0 if a cached attempt has won since.
    suspension: u32,
    /// The attempts that remain of it.
    suspended: u32,
}

impl FirstAttempts {
    /// Notes a committed version that a watch has reached.
    pub(super) fn watched(&mut self, version: Version) {
        if self.watched.is_none_or(|(known, _)| known < version) {
            self.watched = Some((version, Instant::now()));
        }
    }

    /// Returns the version for a first attempt. `learnt` is a recent one from a proxy, and `first` the epoch's first.
    pub(super) fn begin(&mut self, learnt: Option<Version>, first: Version) -> Option<Version> {
        if self.suspended > 0 {
            self.suspended -= 1;
            return None;
        }

        match self.watched {
            Some((watched, at)) if watched >= first && at.elapsed() <= CACHED_AGE => {
                learnt.max(Some(watched))
            }
            _ => learnt,
        }
    }

    /// Notes whether the resolvers have accepted an attempt at a cached version.
    pub(super) fn ended(&mut self, has_won: bool) {
        if has_won {
            self.suspension = 0;
        } else {
            self.suspension = (2 * self.suspension).clamp(1, MAX_SUSPENSION);
            self.suspended = self.suspension;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Version = Version(10);

    #[tokio::test(start_paused = true)]
    async fn a_watched_version_counts_while_it_is_new_and_of_this_epoch() {
        let mut attempts = FirstAttempts::default();
        attempts.watched(Version(20));
        attempts.watched(Version(15));
        assert_eq!(attempts.begin(None, FIRST), Some(Version(20)));
        assert_eq!(attempts.begin(Some(Version(12)), FIRST), Some(Version(20)));
        assert_eq!(attempts.begin(Some(Version(25)), FIRST), Some(Version(25)));
        assert_eq!(attempts.begin(None, Version(21)), None);

        // A replica that stands still keeps reporting the same version.
        tokio::time::sleep(2 * CACHED_AGE).await;
        attempts.watched(Version(20));
        assert_eq!(attempts.begin(None, FIRST), None);
    }

    #[test]
    fn losses_in_a_row_suspend_the_cache_for_longer() {
        let mut attempts = FirstAttempts::default();
        let skipped =
            [false, false, false, false, false, false, false, true, false].map(|has_won| {
                attempts.ended(has_won);
                (0..100).take_while(|_| attempts.begin(Some(FIRST), FIRST).is_none()).count()
            });
        assert_eq!(skipped, [1, 2, 4, 8, 16, 32, 32, 0, 1]);
    }
}
