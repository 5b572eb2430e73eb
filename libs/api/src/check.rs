//! The replica check, which compares the members of each storage team, and estimates of the data's size.

use std::collections::BTreeSet;
use std::fmt;

use plinth_types::{Epoch, Key, KeyRange, ServiceRef, StoreId, Tag, Version};
use serde::{Deserialize, Serialize};

use crate::commit_proxy::Peer;
pub use crate::shortcomings::DamageKind;
use crate::shortcomings::Shortcoming;
use crate::{Endpoint, Nothing};

/// The most rows that one checksum covers.
pub const CHECKSUM_ROWS: u32 = 16_384;
/// The most lost keys that a pass names.
pub const LOST_KEYS: usize = 32;
/// The most values that a pass repairs in one replica. A rebuild is quicker for heavier damage.
pub const REPAIRED_VALUES: u32 = 256;

/// Asks a storage for the checksum of the first rows of a range.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChecksumRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The version to read at.
    pub version: Version,
    /// The range of keys to read.
    pub range: KeyRange,
    /// Stop after this many rows, or once they hold 256 times as many bytes. Clamped to between 1 and 16,384.
    pub limit: u32,
}

/// An amount of data in one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DataSize {
    /// The number of users' keys.
    pub keys: u64,
    /// Bytes of users' keys and values, before compression.
    pub bytes: u64,
    /// Stored rows, including internal ones such as leases.
    pub rows: u64,
}

impl std::ops::AddAssign for DataSize {
    fn add_assign(&mut self, other: DataSize) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.rows = self.rows.saturating_add(other.rows);
    }
}

/// The checksum of the first rows of a range. Replicas with the same data return the same value in every field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Checksum {
    /// CRC-32C of the keys and values, each preceded by its length, and of the keys' versions.
    pub crc: u32,
    /// The amount of data covered.
    pub size: DataSize,
    /// The key to continue from; null at the end of the range.
    pub next: Option<Key>,
}

/// Asks a storage for one step of its *scrub*, which verifies the data that checksums do not cover.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScrubRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The id of the storage's data directory. A storage with another directory refuses the request.
    pub store: StoreId,
    /// Identifies the pass. The storage continues its scrub, or begins again if that was for another pass. With null it
    /// reads nothing, and reports only the damage that it already knows of.
    pub pass: Option<u64>,
}

/// The result of a step that has found no damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScrubProgress {
    /// True if the pass needs no further step.
    pub is_done: bool,
}

/// Asks a storage to replace a damaged value with the copy of another member.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RepairRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The id of the storage's data directory. A storage with another directory refuses it.
    pub store: StoreId,
    /// The key that the storage has named in a failed checksum or scrub.
    pub key: Key,
    /// The other members of the key's team.
    pub sources: Vec<Peer>,
}

/// The result of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RepairResponse {
    /// False if the key has no damage that can be repaired, or if no source has the value.
    pub is_repaired: bool,
}

/// Asks a storage how much data it holds.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EstimateRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// All ranges of users' keys that the storage holds.
    pub ranges: Vec<KeyRange>,
}

/// The approximate amount of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Estimate {
    /// The estimated number and size of the keys.
    pub size: DataSize,
    /// True if the keys were few enough to count, false if the figures come from a sample or the engine's statistics.
    pub counted: bool,
}

/// A replica that failed the check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReplicaDamage {
    /// The storage that holds the damaged replica.
    pub service: ServiceRef,
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The team in which the damage was found.
    pub tag: Tag,
    /// The most serious kind of damage found.
    pub kind: DamageKind,
    /// The first range that contains such damage. Empty if no comparison has failed, and the damage is elsewhere in the
    /// storage, such as in its history; `tag` is then any of its teams.
    pub range: KeyRange,
}

impl ReplicaDamage {
    /// Describes damage that a scrub has found. It has no kind of its own, which release 0.5.0 could not parse.
    #[must_use]
    pub fn of_store(service: ServiceRef, store: StoreId, tag: Tag) -> ReplicaDamage {
        let range = KeyRange::new(Key::default(), Key::default());
        ReplicaDamage { service, store, tag, kind: DamageKind::Unreadable, range }
    }

    /// Returns true if the replica has failed a comparison of its rows.
    #[must_use]
    pub fn is_in_rows(&self) -> bool {
        !self.range.is_empty()
    }

    /// Returns the damage as status shows it, without the keys.
    #[must_use]
    pub fn shortcoming(&self) -> Shortcoming {
        let tag = self.is_in_rows().then_some(self.tag);
        Shortcoming::Damaged { service: self.service.clone(), tag, damage: self.kind }
    }
}

impl fmt::Display for ReplicaDamage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shortcoming().fmt(f)
    }
}

/// A replica that was left out of part of a pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SkippedReplica {
    /// The storage that was skipped.
    pub service: ServiceRef,
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The first error that caused the replica to be skipped.
    pub reason: String,
}

/// A replica whose damaged values were replaced with the copies of other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RepairedReplica {
    /// The storage that holds the replica.
    pub service: ServiceRef,
    /// The id of the storage's data directory.
    pub store: StoreId,
    /// The number of repaired values.
    pub values: u32,
}

/// One pass over all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(remote = "Self")]
pub struct CheckPass {
    /// When the pass started. Also identifies the pass.
    pub started_unix_ms: u64,
    /// When the pass finished; null while it runs.
    pub finished_unix_ms: Option<u64>,
    /// True if the pass runs at full speed, on request or because damage was found.
    pub fast: bool,
    /// Estimated progress, from 0 to 100.
    pub percent: u32,
    /// The key that the next comparison starts from.
    pub position: Key,
    /// The amount of data compared so far.
    pub checked: DataSize,
    /// The storages' estimate of the data when the pass started.
    pub expected: Option<DataSize>,
    /// Replicas whose rows have passed every comparison since the pass started.
    pub verified: BTreeSet<StoreId>,
    /// Replicas that have yet to verify their history and other internal data. Empty until all keys are compared.
    #[serde(default)]
    pub unscrubbed: BTreeSet<StoreId>,
    /// Replicas that failed a comparison, or found damage in their other data.
    pub damaged: Vec<ReplicaDamage>,
    /// Replicas in which the pass has repaired values. They are in `damaged` only if damage remains.
    #[serde(default)]
    pub repaired: Vec<RepairedReplica>,
    /// The first keys that no replica can read, at most 32.
    #[serde(default)]
    pub lost_keys: Vec<Key>,
    /// Replicas that were down, or too far behind.
    pub skipped: Vec<SkippedReplica>,
}

plinth_types::decode_once!(CheckPass);

/// The state of the replica check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CheckStatus {
    /// The pass in progress.
    pub running: Option<CheckPass>,
    /// The last pass that finished.
    pub last: Option<CheckPass>,
    /// Damaged replicas that are still members of a team.
    pub damaged: Vec<ReplicaDamage>,
}

/// The state of the check, which storages hold in memory for the next epoch's director.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Checkpoint {
    /// The epoch of the director that saved the state; 0 if none has.
    pub epoch: Epoch,
    /// Orders the checkpoints of one epoch.
    pub sequence: u64,
    /// The state of the replica check.
    pub status: CheckStatus,
}

/// Starts or cancels a pass at full speed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CheckSpeed {
    /// True starts a fast pass unless one is running. False lets the running pass continue in the background.
    pub fast: bool,
}

/// `POST /v1/checksums` at a storage. A change to the hash or to the rows that it covers needs a new path, or replicas
/// would appear to differ during a rolling upgrade.
pub const CHECKSUM: Endpoint<ChecksumRequest, Checksum> = Endpoint::post("/v1/row_checksums");
/// `POST /v1/scrubs` at a storage.
pub const SCRUB: Endpoint<ScrubRequest, ScrubProgress> = Endpoint::post("/v1/scrubs");
/// `POST /v1/repairs` at a storage.
pub const REPAIR: Endpoint<RepairRequest, RepairResponse> = Endpoint::post("/v1/repairs");
/// `POST /v1/estimates` at a storage.
pub const ESTIMATE: Endpoint<EstimateRequest, Estimate> = Endpoint::post("/v1/estimates");
/// `PUT /v1/checkpoint` at a storage, which keeps and returns the newer of this checkpoint and its own.
pub const CHECKPOINT: Endpoint<Checkpoint, Checkpoint> = Endpoint::put("/v1/checkpoint");
/// `GET /v1/check` at the director or a gateway.
pub const STATUS: Endpoint<Nothing, CheckStatus> = Endpoint::get("/v1/check");
/// `PUT /v1/check` at the director.
pub const SET_SPEED: Endpoint<CheckSpeed, CheckStatus> = Endpoint::put("/v1/check");
/// `POST /v1/check` at a gateway.
pub const START: Endpoint<Nothing, CheckStatus> = Endpoint::post("/v1/check");
/// `DELETE /v1/check` at a gateway.
pub const CANCEL: Endpoint<Nothing, CheckStatus> = Endpoint::delete("/v1/check");
