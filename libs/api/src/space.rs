//! The space that a prefix and its folders take, and the use of the storages' disks.

use std::fmt;

use plinth_types::{Epoch, Key, KeyRange, ServiceRef};
use serde::{Deserialize, Serialize};

use crate::tuples::TupleKey;
use crate::{Endpoint, Nothing};

/// The largest number of folders in one response.
pub const MAX_FOLDERS: usize = 1_000;

/// The size of a prefix and of its largest folders. Sizes are those of one copy, before compression and without history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SpaceUsage {
    /// The prefix that was measured.
    pub prefix: Key,
    /// The bytes of all keys with the prefix, and of their values.
    pub bytes: u64,
    /// The number of keys with the prefix.
    pub keys: u64,
    /// True if every key was counted. Otherwise the totals are estimates.
    pub exact: bool,
    /// The largest folders directly below the prefix, largest first. The remainder of the totals belongs to smaller
    /// folders and to keys in no folder.
    pub folders: Vec<FolderUsage>,
    /// The largest keys that are in no folder, largest first. Only keys that were counted are considered.
    #[serde(default)]
    pub largest_keys: Vec<KeyUsage>,
    /// The ranges that are missing from the figures, in key order. Normally empty.
    pub unmeasured: Vec<UnmeasuredRange>,
}

/// The size of a folder: the keys that are equal up to the first delimiter after the requested prefix. With `tuples`,
/// each element of a tuple key ends a folder too, and a slash within a tuple does not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FolderUsage {
    /// The folder's whole prefix, which ends with the delimiter or a tuple's element.
    pub prefix: Key,
    /// The bytes of the folder's keys and values.
    pub bytes: u64,
    /// The number of keys in the folder and its subfolders.
    pub keys: u64,
    /// True if every key of the folder was counted. Otherwise its figures are estimates.
    pub exact: bool,
}

/// The size of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyUsage {
    /// The whole key.
    pub key: Key,
    /// The bytes of the key and its value.
    pub bytes: u64,
}

/// A range whose size is unknown, because its shard is unavailable or its storages have just started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UnmeasuredRange {
    /// The keys that were not measured.
    pub range: KeyRange,
    /// A message that explains why the range was not measured.
    pub reason: String,
}

/// The rule that assigns keys to folders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FolderQuery {
    /// The prefix that all measured keys have.
    pub prefix: Key,
    /// The bytes that end a folder's name. If empty, slashes and the elements of tuples do.
    pub delimiter: Key,
    /// The number of folders to return.
    pub limit: usize,
}

impl FolderQuery {
    /// Returns the folder of a key that has the prefix, or `None` if the key is directly below the prefix.
    #[must_use]
    pub fn folder_of<'k>(&self, key: &'k Key) -> Option<&'k [u8]> {
        let key = key.as_bytes();
        let prefix = self.prefix.0.len();
        let (delimiter, tuple) = match self.delimiter.as_bytes() {
            [] => (&b"/"[..], TupleKey::of(key)),
            delimiter => (delimiter, None),
        };

        let path = tuple.as_ref().map_or(key, |tuple| tuple.path);
        if let Some(start) = (prefix..path.len()).find(|at| path[*at..].starts_with(delimiter)) {
            return Some(&key[..start + delimiter.len()]);
        }

        // The last element is the key's own name.
        let mut end = path.len();
        for element in tuple?.elements() {
            end += element.len();
            if prefix < end && end < key.len() {
                return Some(&key[..end]);
            }
        }
        None
    }

    /// Drops the folders of a range that cannot be among the largest. `folders` must be in key order, and stays so. The
    /// first and the last are kept, because they may continue in the adjacent ranges.
    pub fn prune(&self, folders: &mut Vec<FolderUsage>) {
        if let [_, inner @ .., _] = folders.as_mut_slice()
            && inner.len() > self.limit
        {
            inner.sort_by_key(|folder| std::cmp::Reverse(folder.bytes));
            inner[..self.limit].sort_by(|a, b| a.prefix.cmp(&b.prefix));
            let last = folders.len() - 1;
            folders.drain(self.limit + 1..last);
        }
    }
}

/// Asks a storage to estimate a range and its folders from its sample of keys.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FolderEstimateRequest {
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The keys to measure, all within one shard.
    pub range: KeyRange,
    /// The rule that assigns these keys to folders.
    pub query: FolderQuery,
}

/// The size of a range and of its largest folders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RangeUsage {
    /// The bytes of the range's keys and values.
    pub bytes: u64,
    /// The number of keys in the range.
    pub keys: u64,
    /// The first, the last and the largest folders, in key order.
    pub folders: Vec<FolderUsage>,
    /// The keys in no folder, if the range was counted. They are never sent.
    #[serde(skip)]
    pub loose_keys: Vec<KeyUsage>,
}

/// The use of one storage's space, by estimate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StorageSpace {
    /// The storage's service.
    pub service: ServiceRef,
    /// The bytes of users' current keys and values, before compression.
    pub live_bytes: u64,
    /// The further bytes that the history keeps on the disk.
    pub history_bytes: u64,
    /// The part of `history_bytes` that a backup, an export or a snapshot needs. The remainder is
    /// kept by the parameters `history_ms` and `history_bytes`.
    pub held_bytes: u64,
    /// The bytes of deleted and replaced large values that nothing needs, and that await removal.
    pub garbage_bytes: u64,
}

/// The holder of the oldest history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HistoryHolder {
    /// True for a backup, and false for an export or a snapshot.
    pub is_backup: bool,
    /// The gateway that serves the export or the snapshot, unless it runs release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<ServiceRef>,
}

impl fmt::Display for HistoryHolder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.gateway {
            _ if self.is_backup => formatter.write_str("the backup"),
            Some(gateway) => write!(formatter, "an export or a snapshot at {gateway}"),
            None => formatter.write_str("an export or a snapshot"),
        }
    }
}

/// Live data, history and garbage in `/v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterSpace {
    /// The storages that have responded. One that has just started is missing.
    pub storages: Vec<StorageSpace>,
    /// Absent if no history is held. The responding gateway may learn of a new hold a minute late.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_holder: Option<HistoryHolder>,
}

/// `GET /v1/space_usage` at a storage. Release 0.5.0 does not have it.
pub const STORAGE_SPACE: Endpoint<Nothing, StorageSpace> = Endpoint::get("/v1/space_usage");
/// The path at a gateway where `GET` returns a [`SpaceUsage`].
pub const SPACE_PATH: &str = "/v1/space";
/// `POST /v1/folder_estimates` at a storage.
pub const ESTIMATE_FOLDERS: Endpoint<FolderEstimateRequest, RangeUsage> =
    Endpoint::post("/v1/folder_estimates");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_elements_of_a_tuple_are_folders() {
        let key = Key::from_static(b"app/\x02a/b\x00\x15/\x02c\x00");
        let length = |prefix: usize, delimiter: &str| {
            let prefix = key.as_bytes()[..prefix].into();
            let query = FolderQuery { prefix, delimiter: delimiter.into(), limit: 1 };
            query.folder_of(&key).map(<[u8]>::len)
        };

        let lengths = [0, 4, 6, 9, 11].map(|prefix| length(prefix, ""));
        assert_eq!(lengths, [Some(4), Some(9), Some(9), Some(11), None]);
        assert_eq!(["/", "b", ":"].map(|it| length(4, it)), [Some(7), Some(8), None]);
    }
}
