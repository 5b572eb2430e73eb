//! The floor below which a caller's revisions count as compacted.
//!
//! One floor applies to everybody. A user without the role `root` raises only its own, so that it
//! cannot keep the watches of other users from resuming.

use plinth_access::errors::failed;
use plinth_access::principal::Principal;
use plinth_service::Failure;
use plinth_types::{COMPACTED_KEY, Key, KeyRange, Mutation, Version};

use super::engine::Scoped;
use super::errors::BodyError;

/// Compaction needs the role `root` or a write grant on this key. Kubernetes' compactor keeps its
/// state there.
const GUARD_KEY: &str = "compact_rev_key";

impl Scoped<'_> {
    /// Fails unless the caller may raise its floor.
    pub fn authorize_compaction(&self) -> Result<(), Failure> {
        self.principal().may_compact(&KeyRange::single(&GUARD_KEY.into()))
    }

    /// Returns the oldest revision that the caller may use, given a fresh read version. Every caller
    /// may know its own floor.
    ///
    /// Revisions from before a restore or a loss of commits count as compacted. Clients then list
    /// their keys again, and drop the writes that the cluster no longer has.
    pub async fn compaction_floor(&self, latest: Version) -> Result<Version, Failure> {
        let database = self.database();
        let mut keys = vec![Key::from_static(COMPACTED_KEY)];
        keys.extend(own_floor_key(self.principal()));
        let stored = database.get_many_raw(&keys, latest, self.deadline()).await.map_err(failed)?;
        let compacted =
            stored.iter().flatten().filter_map(Version::from_value).max().unwrap_or_default();

        let start = database.topology().map_or(latest.era_start(), |now| now.history_start(latest));
        Ok(compacted.max(start).max(self.principal().history_start()))
    }

    /// Makes one attempt to store a floor. It conflicts if the floor has changed since `read_version`.
    pub async fn raise_compaction_floor(
        &self,
        floor: Version,
        read_version: Version,
    ) -> Result<(), BodyError> {
        self.authorize_compaction()?;

        let key =
            own_floor_key(self.principal()).unwrap_or_else(|| Key::from_static(COMPACTED_KEY));
        let reads = vec![KeyRange::single(&key)];
        let raise = Mutation::Set { key, value: floor.to_value() };
        self.database().commit_raw(read_version, reads, vec![raise], self.deadline()).await?;
        Ok(())
    }
}

/// Returns the row with the caller's own floor, if it is a user without the role `root`.
fn own_floor_key(principal: &Principal) -> Option<Key> {
    let known = principal.identified_user()?;
    // A caller is no owner while the cluster does not check users.
    if known.rights.is_root || principal.owner().is_none() {
        return None;
    }
    Some(Key::from([COMPACTED_KEY, b"/", known.name.as_str().as_bytes()].concat()))
}
