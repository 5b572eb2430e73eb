//! Gives each batch its versions, from the sequencer or from the proxy's own reservation.

use std::time::Duration;

use plinth_api::commit_proxy::Assignment;
use plinth_api::sequencer::{CommitVersion, CommitVersionRequest};
use plinth_types::{Epoch, Incarnation, Version};

use super::own_versions::{OwnVersions, RESERVE};

/// The proxy's side of its exchange with the sequencer about commit versions.
#[derive(Clone, Debug)]
pub(super) struct VersionSource {
    epoch: Epoch,
    proxy: Incarnation,
    recovery_version: Version,
    /// The number of the last request to the sequencer.
    requests: u64,
    /// Present if this is the epoch's only proxy.
    own: Option<OwnVersions>,
}

impl VersionSource {
    pub(super) fn new(members: &Assignment, proxy: Incarnation) -> VersionSource {
        let (epoch, recovery_version) = (members.epoch, members.recovery_version);
        let own = || OwnVersions::new(recovery_version, members.first_version);
        let own = members.is_only_proxy.then(own);
        VersionSource { epoch, proxy, recovery_version, requests: 0, own }
    }

    /// Returns a place with `needed` versions from the reservation, if there is one and it has enough left.
    pub(super) fn take_reserved(&mut self, now: Duration, needed: u64) -> Option<CommitVersion> {
        self.own.as_mut()?.next(now, needed)
    }

    /// Returns the next request to the sequencer, for a batch that needs `needed` versions.
    pub(super) fn request(&mut self, needed: u64) -> CommitVersionRequest {
        self.requests += 1;
        CommitVersionRequest {
            epoch: self.epoch,
            proxy: self.proxy,
            request: self.requests,
            reserve: if self.own.is_some() { RESERVE } else { needed - 1 },
        }
    }

    /// Returns the place that the sequencer's response gives a batch, or `None` if the response is impossible.
    pub(super) fn accept(
        &mut self,
        response: CommitVersion,
        now: Duration,
        needed: u64,
    ) -> Option<CommitVersion> {
        if response.version <= response.prev || response.prev < self.recovery_version {
            return None;
        }
        if let Some(own) = &mut self.own {
            own.reserve(response);
            return own.next(now, needed);
        }

        // The sequencer's next batch follows the last version that it reserved for this one.
        let version = response.version.max(response.reserved);
        let has_enough = version >= response.version.plus(needed - 1);
        has_enough.then_some(CommitVersion { version, ..response })
    }
}
