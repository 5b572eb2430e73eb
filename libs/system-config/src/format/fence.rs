//! The stored and wire form of a [`Fence`], which is that of a restore for every owner.
//!
//! A standby adds one field. An import is told by its name, and has placeholders for the fields
//! that describe a backup.

use std::borrow::Cow;

use plinth_types::Version;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;
use utoipa::{PartialSchema, ToSchema};

use crate::model::fence::{Fence, Import};
use crate::model::restore::{Location, Point, Restore, Target};
use crate::model::standby::Standby;

/// The location of an import. Nobody opens it, but release 0.5.0 requires a valid URL.
const IMPORT_URL: &str = "file:///import";

/// A restore that is in progress.
#[derive(Serialize, Deserialize, ToSchema)]
#[schema(as = Restore)]
struct StoredFence {
    /// The restore's random name.
    id: String,
    /// The backup to restore from.
    location: Location,
    /// The timeline to restore from.
    timeline: String,
    /// The snapshot to load.
    snapshot: u64,
    /// The last segment to apply.
    last_segment: u64,
    /// The state to restore.
    point: Point,
    /// The object with the newest configuration of the original cluster.
    config_object: String,
    /// A version that the original cluster has not reached. A new cluster begins above it.
    version_floor: Version,
    /// The target of a prefix restore. Absent if the whole cluster is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<Target>,
    /// Present if the cluster is a standby, whose restore ends only with a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    standby: Option<Box<Standby>>,
}

impl StoredFence {
    fn of(fence: Fence) -> StoredFence {
        let (restore, standby) = match fence {
            Fence::Restore(restore) => (restore, None),
            Fence::Import(import) => (placeholder(import), None),
            Fence::Standby { restore, standby } => (restore, Some(standby)),
        };
        StoredFence {
            id: restore.id,
            location: restore.location,
            timeline: restore.timeline,
            snapshot: restore.snapshot,
            last_segment: restore.last_segment,
            point: restore.point,
            config_object: restore.config_object,
            version_floor: restore.version_floor,
            target: restore.target,
            standby,
        }
    }

    fn into_fence(self) -> Fence {
        if Import::is_name(&self.id) {
            let prefix = self.target.map(|target| target.into);
            let prefix = prefix.filter(|prefix| !prefix.as_bytes().is_empty());
            return Fence::Import(Import { id: self.id, point: self.point, prefix });
        }

        let restore = Restore {
            id: self.id,
            location: self.location,
            timeline: self.timeline,
            snapshot: self.snapshot,
            last_segment: self.last_segment,
            point: self.point,
            config_object: self.config_object,
            version_floor: self.version_floor,
            target: self.target,
        };
        match self.standby {
            Some(standby) => Fence::Standby { restore, standby },
            None => Fence::Restore(restore),
        }
    }
}

/// Returns the restore as which an import is written.
fn placeholder(import: Import) -> Restore {
    let prefix = import.prefix.unwrap_or_default();
    Restore {
        id: import.id,
        location: Location { url: IMPORT_URL.to_owned(), ..Location::default() },
        timeline: String::new(),
        snapshot: 0,
        last_segment: 0,
        point: import.point,
        config_object: String::new(),
        version_floor: import.point.version,
        target: Some(Target {
            prefix: prefix.clone(),
            into: prefix,
            overwrite: false,
            range: None,
        }),
    }
}

impl Serialize for Fence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        StoredFence::of(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Fence {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fence, D::Error> {
        StoredFence::deserialize(deserializer).map(StoredFence::into_fence)
    }
}

/// Gives types the schema of the stored form. The API describes fences and plans by that one.
macro_rules! stored_schema {
    ($($name:ty),*) => {$(
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                StoredFence::schema()
            }
        }

        impl ToSchema for $name {
            fn name() -> Cow<'static, str> {
                StoredFence::name()
            }

            fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
                StoredFence::schemas(schemas);
            }
        }
    )*};
}

stored_schema!(Fence, Restore);
