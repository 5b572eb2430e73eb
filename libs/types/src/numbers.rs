//! Numbers with a meaning: epochs, versions, tags.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Versions that a second of a monotonic clock adds. Windows are counted in versions.
pub const VERSIONS_PER_SECOND: u64 = 1_000_000;

/// The gap G between a recovery version and the first version of the next epoch.
pub const VERSION_GAP: u64 = 100_000_000;

/// The versions of one [era](Version::era_start). Commits alone take 31 years to use them up.
const ERA: u64 = 1_000_000_000_000_000;

/// After a loss of commits, versions continue from a multiple of this, as does each era.
const LOSS_BOUNDARY: u64 = 100_000_000_000;

/// The largest step between two consecutive commit versions of one epoch. It is a small part of every window:
/// else the first commit after a pause would make too old what was read just before it.
pub const MAX_VERSION_STEP: u64 = 500_000;

/// How far the next commit version is above the last one, which was handed out so long ago.
#[must_use]
pub fn version_step(elapsed: Duration) -> u64 {
    let versions = elapsed.as_micros().saturating_mul(u128::from(VERSIONS_PER_SECOND)) / 1_000_000;
    u64::try_from(versions).unwrap_or(u64::MAX).clamp(1, MAX_VERSION_STEP)
}

/// The number of the period from one recovery to the next. Epochs strictly increase; 0 means that none has begun.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Before the first epoch.
    pub const ZERO: Epoch = Epoch(0);

    /// The epoch after this one.
    #[must_use]
    pub const fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Epoch {
    type Err = std::num::ParseIntError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        s.parse().map(Epoch)
    }
}

/// The number of a configuration; every accepted change adds one.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(transparent)]
pub struct ConfigVersion(pub u64);

impl ConfigVersion {
    /// The configuration version after this one.
    #[must_use]
    pub const fn next(self) -> ConfigVersion {
        ConfigVersion(self.0 + 1)
    }
}

impl fmt::Display for ConfigVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A point in commit order. In JSON a string, because it can exceed what JavaScript numbers hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64);

impl Version {
    /// Before the first commit.
    pub const ZERO: Version = Version(0);

    /// This version and `versions` more; saturates at the end of the number line.
    #[must_use]
    pub const fn plus(self, versions: u64) -> Version {
        Version(self.0.saturating_add(versions))
    }

    /// `versions` before this one; saturates at 0.
    #[must_use]
    pub const fn minus(self, versions: u64) -> Version {
        Version(self.0.saturating_sub(versions))
    }

    /// Returns the first version of this version's era.
    ///
    /// A manual recovery that cannot bound the lost versions moves the cluster to the next era. A reader at a version of
    /// an earlier era may therefore have seen data that no longer exists, and must not continue from there.
    #[must_use]
    pub const fn era_start(self) -> Version {
        Version(self.0 - self.0 % ERA)
    }

    /// Returns the first version of the era after this version's.
    #[must_use]
    pub const fn next_era(self) -> Version {
        self.era_start().plus(ERA)
    }

    /// Returns the next higher version from which a cluster can continue after a loss of commits.
    #[must_use]
    pub const fn next_loss_boundary(self) -> Version {
        Version(self.0 - self.0 % LOSS_BOUNDARY).plus(LOSS_BOUNDARY)
    }

    /// Returns true for the last version below such a boundary, which can stand for the state just before a loss.
    #[must_use]
    pub const fn precedes_loss_boundary(self) -> bool {
        self.0 % LOSS_BOUNDARY == LOSS_BOUNDARY - 1
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Version {
    type Err = std::num::ParseIntError;
    fn from_str(s: &str) -> Result<Self, Self::Err> {
        s.parse().map(Version)
    }
}

impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(&self.0)
        } else {
            serializer.serialize_u64(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Version;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a version: a decimal number as a string")
            }
            fn visit_str<E: serde::de::Error>(self, v: &str) -> Result<Version, E> {
                v.parse().map_err(E::custom)
            }
            fn visit_u64<E: serde::de::Error>(self, v: u64) -> Result<Version, E> {
                Ok(Version(v))
            }
        }
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(Visitor)
        } else {
            deserializer.deserialize_u64(Visitor)
        }
    }
}

impl utoipa::PartialSchema for Version {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some("^[0-9]{1,20}$"))
            .into()
    }
}
impl utoipa::ToSchema for Version {}

/// A storage team's stream in the logs. Tag 0 is the system shard's.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(transparent)]
pub struct Tag(pub u32);

impl Tag {
    /// The stream of `\xff/system`.
    pub const SYSTEM: Tag = Tag(0);
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
