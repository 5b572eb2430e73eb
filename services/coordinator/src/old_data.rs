//! The configurations of earlier releases, which a coordinator holds until the first recovery and
//! finds in Raft's log.

use plinth_system_config::Recorded;

/// Below this level, a configuration had one membership, without addresses.
pub(crate) const MEMBERSHIPS_LEVEL: u32 = 4;

/// Returns true if the configuration's level can describe a change of the coordinators.
pub(crate) const fn tracks_memberships(recorded: &Recorded) -> bool {
    recorded.config.format_level >= MEMBERSHIPS_LEVEL
}
