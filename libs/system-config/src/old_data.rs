//! The configurations of earlier releases, which are read but never served.
//!
//! A cluster that stopped at level 17 starts with that configuration. Its first recovery migrates
//! the configuration and records the result together with the new layout, so a kill at any point
//! leaves either the old configuration or the new one. No key is rewritten for it.

use crate::{SERVED_LEVEL, SystemConfig};

/// Below this level, a versionstamp without an offset replaced the first ten bytes.
const APPENDED_VERSIONSTAMPS_LEVEL: u32 = 5;

/// The level that is assumed if no storage has recorded one, as before release 0.2.0. It is
/// below every level that changes who has access.
pub(crate) const UNRECORDED_LEVEL: u32 = 17;

/// Below this level, every commit waited for all logs.
pub(crate) const MAJORITY_LEVEL: u32 = 20;

/// Below this level, a cluster did not look for a standby in its bucket.
const STANDBYS_LEVEL: u32 = 22;

/// The levels that change who has access, what a request means or how much disk is used, each with its effect.
const EFFECTS: [(u32, &str); 9] = [
    (
        APPENDED_VERSIONSTAMPS_LEVEL,
        "legacy_versionstamps is set, so a versionstamp without an offset is refused; a client \
         must send \"offset\": 0 to replace the first ten bytes",
    ),
    (18, "if any gateway runs with --etcd-client-ca, all gateways refuse anonymous callers"),
    (
        19,
        "while the cluster has no users, anyone who may use etcd's API can add users and switch \
         authentication on",
    ),
    (
        STANDBYS_LEVEL,
        "forbid_standbys is set, because anyone who can write to the backup's bucket could \
         otherwise stop the cluster's writes; to create a standby, run \
         `plinth config set forbid_standbys=0`",
    ),
    (
        23,
        "if any gateway runs with --etcd-client-ca, etcd's clients need a certificate or a token \
         at all gateways, even after the flag is removed; see `plinth certs clients`",
    ),
    (
        24,
        "values of more than 256 bytes are stored without compression as they are rewritten; \
         check the free space",
    ),
    (
        25,
        "backups, exports and snapshots hold history, which keeps deleted values readable and can \
         take up to history_hold_bytes on each storage",
    ),
    (
        26,
        "a user who is granted keys that another has lost cannot read their earlier revisions, \
         and the Compact of a user without the role root applies only to that user",
    ),
    (
        27,
        "a standby of this cluster stops following until its own level is raised, and unless \
         forbid_standbys is set, its forced promotion also stops a primary whose backup was \
         stopped or moved",
    ),
];

impl<S> SystemConfig<S> {
    /// Makes a configuration of any release fit to serve. One of this release stays as it is.
    pub fn migrate(&mut self) {
        // Nobody has chosen to let a writer of the bucket stop this cluster.
        if self.format_level < STANDBYS_LEVEL {
            self.parameters.forbid_standbys = 1;
        }
        // The clients of this cluster would write other keys than before, without noticing.
        if self.format_level < APPENDED_VERSIONSTAMPS_LEVEL {
            self.parameters.legacy_versionstamps = 1;
        }
        self.format_level = self.format_level.max(SERVED_LEVEL);
    }

    /// Describes each effect of [`SystemConfig::migrate`] that an operator must know of.
    #[must_use]
    pub fn migration_effects(&self) -> Vec<&'static str> {
        let gained = EFFECTS.into_iter().filter(|(level, _)| self.format_level < *level);
        gained.map(|(_, effect)| effect).collect()
    }
}
