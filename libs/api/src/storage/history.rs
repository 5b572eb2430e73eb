//! The limits of a replica's history: the facts in its refusals, the watches that can resume below it, the summary that
//! it gives to a new copy, and the hold that extends it.

use plinth_types::{Epoch, Tag, Value, ValueBytes, Version};
use serde::{Deserialize, Serialize};

use super::{ChangesRequest, RowChanges};
use crate::{Endpoint, Problem};

/// The fact of `history_gone` with the oldest version after which a watch of the same keys can start. The refusal of an old
/// read has it only if the version precedes the history, and not if a large deletion has left its rows out.
pub const OLDEST_VERSION: &str = "oldest_version";
/// A refusal has this fact if the replica's history may begin late because it is a new copy, and not because of expiry.
/// Another replica may then have the version.
pub const PARTIAL_HISTORY: &str = "partial_history";

impl Problem {
    /// Returns the oldest version after which a refused watch can start, if the refusal names one.
    #[must_use]
    pub fn oldest_version(&self) -> Option<Version> {
        self.facts.get(OLDEST_VERSION)?.parse().ok().map(Version)
    }
}

/// The changes that a watcher does not need, so that their expiry is no reason to refuse it.
///
/// With any filter, even the default, the watcher also accepts expired changes that are rebuilt without their previous rows.
/// These have `is_previous_lost`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChangeFilter {
    /// True if the watcher ignores changes that give a key a row.
    pub omits_writes: bool,
    /// True if the watcher ignores deletions.
    pub omits_deletions: bool,
}

/// Asks for changes on behalf of a watcher that does not need all of them.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FilteredChangesRequest {
    /// The ranges and the position.
    pub changes: ChangesRequest,
    /// The changes that the response may lack if they have expired.
    pub filter: ChangeFilter,
}

/// `POST /v1/filtered_changes`.
pub const FILTERED_CHANGES: Endpoint<FilteredChangesRequest, RowChanges> =
    Endpoint::post("/v1/filtered_changes");

/// Asks a member of a team which of the tag's keys have changed, for a storage that copies the tag.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SummaryRequest {
    /// The epoch of both storages.
    pub epoch: Epoch,
    /// The tag that is being copied.
    pub tag: Tag,
    /// The version of the copy's last page. The summary covers all changes up to it.
    pub through: Version,
}

/// A summary of a tag's changes.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SummaryResponse {
    /// The summary as storages keep it on disk, with its format and checksum.
    #[schema(value_type = ValueBytes)]
    pub record: Value,
}

/// `POST /v1/summaries`.
pub const SUMMARY: Endpoint<SummaryRequest, SummaryResponse> = Endpoint::post("/v1/summaries");

/// Tells a storage which history the cluster's backups, exports and snapshots still need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HoldRequest {
    /// The version at which the caller read the holds. The storage obeys the request with the highest.
    pub as_of: Version,
    /// The oldest version that must stay readable, with all changes after it; null if no history is held.
    pub oldest: Option<Version>,
    /// The size up to which the history may grow for that.
    pub budget_bytes: u64,
}

/// The space that a storage spends on the hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HoldUsage {
    /// The size of the history after the held version, or of the garbage that it keeps if that is nearer to its limit.
    pub held_bytes: u64,
    /// The size above which that history expires all the same. It depends on the disk's free space.
    pub limit_bytes: u64,
}

/// `POST /v1/hold`.
pub const HOLD: Endpoint<HoldRequest, HoldUsage> = Endpoint::post("/v1/hold");
