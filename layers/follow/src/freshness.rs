//! Tells a gateway how old its copy of etcd's users may be. No I/O.
//!
//! A gateway admits callers by the copied users. If the copy fails, a right that was revoked in etcd
//! would keep working. So each gateway asks etcd for the state of its users, and forwards nothing
//! unless the copy has every change up to a recent question. Only its own clock matters.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::state::AuthStamp;

/// The longest time for which a change of etcd's users may be missing from the copy.
pub(crate) const STALE_USERS: Duration = Duration::from_secs(60);

/// The states of etcd's users that the copy has not reached yet, each with the time of its request.
#[derive(Default)]
pub(crate) struct UserFreshness(VecDeque<(Instant, AuthStamp)>);

impl UserFreshness {
    /// Notes etcd's state and that of the copy. Returns a later time than before up to which the
    /// copy has every change, if there is one.
    pub(crate) fn observe(
        &mut self,
        asked: Instant,
        etcd: AuthStamp,
        copied: Option<AuthStamp>,
    ) -> Option<Instant> {
        // A later state than the current one is from before a restore of etcd.
        self.0.retain(|(at, stamp)| asked < *at + STALE_USERS && *stamp <= etcd);
        self.0.push_back((asked, etcd));
        let copied = copied.filter(|copied| *copied <= etcd)?;

        let mut reached = None;
        while let Some((at, _)) = self.0.pop_front_if(|(_, stamp)| *stamp <= copied) {
            reached = Some(at);
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_is_as_fresh_as_the_last_state_that_it_has_reached() {
        let (mut freshness, start) = (UserFreshness::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let off = |revision| AuthStamp { revision, is_enabled: false };
        let on = |revision| AuthStamp { revision, is_enabled: true };

        assert_eq!(freshness.observe(at(0), off(1), None), None);
        assert_eq!(freshness.observe(at(2), off(1), Some(off(1))), Some(at(2)));
        assert_eq!(freshness.observe(at(4), on(1), Some(off(1))), None);

        // The users keep changing, and the copy stays a step behind.
        assert_eq!(freshness.observe(at(6), on(5), Some(on(3))), Some(at(4)));
        assert_eq!(freshness.observe(at(8), on(9), Some(on(7))), Some(at(6)));

        // etcd was restored from a snapshot.
        assert_eq!(freshness.observe(at(10), on(2), Some(on(7))), None);
    }
}
