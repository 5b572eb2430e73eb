//! The table of format levels: which level enables which feature.
//!
//! Code names a [`Feature`] instead of a number. The table lists only the levels above
//! [`SERVED_LEVEL`](crate::SERVED_LEVEL), because every cluster that serves has the others.

use crate::SystemConfig;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal, $subject:literal;)*) => {
        /// Something that a cluster may do only once every node runs a release that supports it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// Every feature, in the order of levels.
            pub const ALL: &[Feature] = &[$(Feature::$name),*];

            /// Returns the lowest format level that has the feature.
            #[must_use]
            pub const fn level(self) -> u32 {
                match self {
                    $(Feature::$name => $level,)*
                }
            }

            /// Returns the feature's name in messages.
            #[must_use]
            pub const fn subject(self) -> &'static str {
                match self {
                    $(Feature::$name => $subject,)*
                }
            }
        }
    };
}

features! {
    /// Storages apply the minimum and maximum that compare counters as signed numbers.
    SignedExtremes = 28, "min and max with negative numbers";
    /// A gateway that other machines can reach refuses anonymous callers, unless authentication was switched off.
    ClosedByDefault = 28, "a cluster that is open only on request";
    /// Storages keep the history of quiet tenants in rows that the previous release would never delete.
    Remnants = 28, "the history of quiet tenants beside a busy one";
    /// Clients refuse to commit while the configuration says so.
    ReadOnly = 28, "a read-only cluster";
    /// A change of the configuration sends only the users and roles that differ.
    AccountDeltas = 28, "faster changes among many users";
    /// Gateways copy a running etcd and forward its calls, and the lease clock stands still meanwhile.
    Following = 28, "following an etcd";
    /// Commit proxies write versionstamps as text.
    TextStamps = 28, "a versionstamp as text";
}

/// The cluster's format level is too low for a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "format level {needed} is needed for {subject}, and the cluster is at {level}: once every node runs this release, \
     run `plinth config raise {needed}`",
    needed = .feature.level(),
    subject = .feature.subject()
)]
pub struct Unsupported {
    /// The feature.
    pub feature: Feature,
    /// The cluster's level.
    pub level: u32,
}

impl Feature {
    /// Returns true if a cluster at this format level has the feature.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }

    /// Checks that a cluster at this format level has the feature.
    ///
    /// # Errors
    /// The error names the command that raises the level.
    pub const fn require(self, level: u32) -> Result<(), Unsupported> {
        if self.is_in(level) { Ok(()) } else { Err(Unsupported { feature: self, level }) }
    }

    /// Returns the features that a cluster at this format level lacks.
    pub fn missing_at(level: u32) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| !feature.is_in(level))
    }
}

impl<S> SystemConfig<S> {
    /// Returns true if the cluster's format level has the feature.
    #[must_use]
    pub const fn supports(&self, feature: Feature) -> bool {
        feature.is_in(self.format_level)
    }

    /// Checks that the cluster's format level has the feature.
    ///
    /// # Errors
    /// As [`Feature::require`].
    pub const fn require(&self, feature: Feature) -> Result<(), Unsupported> {
        feature.require(self.format_level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FORMAT_LEVEL, SERVED_LEVEL};

    #[test]
    fn the_table_is_sorted_and_describes_the_newest_level() {
        assert!(Feature::ALL.is_sorted_by_key(|feature| feature.level()));
        assert_eq!(Feature::ALL.last().map(|feature| feature.level()), Some(FORMAT_LEVEL));
        assert_eq!(Feature::missing_at(FORMAT_LEVEL).count(), 0);
        assert_eq!(Feature::missing_at(SERVED_LEVEL).count(), Feature::ALL.len());
    }

    #[test]
    fn a_refusal_names_both_levels_and_the_command() {
        assert_eq!(Feature::SignedExtremes.require(28), Ok(()));
        assert_eq!(
            Feature::SignedExtremes.require(27).unwrap_err().to_string(),
            "format level 28 is needed for min and max with negative numbers, and the cluster is \
             at 27: once every node runs this release, run `plinth config raise 28`"
        );
    }
}
