//! Finds the keys of a range that have a lease.
//!
//! No index is sorted by those keys. While the leases' key lists are short, they name all candidates. Otherwise the headers
//! of the range are scanned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_expiry::leases::rows::{self, Lease};
use plinth_types::{Key, KeyRange, LeaseId, Version};
use tokio::time::Instant;

use crate::attempts::Deadline;
use crate::error::ClientError;
use crate::reads::Reads;
use crate::reads::options::{RangeOptions, RowOptions, RowPage};

/// The rows that are read at a time. The key lists are used if one such read has all of them.
const PART_ROWS: usize = 1_000;
/// The bytes of keys that are read at a time, approximately.
const PART_BYTES: usize = 1 << 20;
/// The time after which a scan returns what it has. Any number of keys may have no lease.
const SCAN_TIME: Duration = Duration::from_secs(1);

/// The first keys of a range that have a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeasedKeys {
    /// The keys and their leases, in the requested order.
    pub keys: Vec<(Key, LeaseId)>,
    /// The part of the range that was not searched. It may be present even if `keys` is empty.
    pub rest: Option<KeyRange>,
}

/// Returns a page of the leased keys among the users' keys in `range`.
pub(crate) async fn find(
    reads: &Reads,
    range: &KeyRange,
    version: Version,
    options: RangeOptions,
    deadline: Deadline,
) -> Result<LeasedKeys, ClientError> {
    let search = Search { reads, version, reverse: options.reverse, deadline };
    let began = Instant::now();
    let mut page =
        LeasedKeys { keys: Vec::new(), rest: range.intersection(&KeyRange::user_keys()) };
    let mut bytes = 0;

    let mut listed = match search.in_key_lists(range).await {
        Err(ClientError::TooOld) => None,
        result => result?,
    };
    while let Some(range) = &page.rest {
        let part = match listed.take() {
            Some(all) => all,
            None => search.in_headers(range).await?,
        };

        for (key, lease) in part.keys {
            // The page ends only before another leased key, so that a complete one needs no further request.
            if let Some((last, _)) = page.keys.last()
                && (page.keys.len() >= options.limit || bytes >= options.limit_bytes)
            {
                page.rest = range.after(last, options.reverse);
                return Ok(page);
            }
            bytes += key.0.len();
            page.keys.push((key, lease));
        }

        page.rest = part.rest;
        if began.elapsed() >= SCAN_TIME {
            break;
        }
    }
    Ok(page)
}

struct Search<'a> {
    reads: &'a Reads,
    version: Version,
    reverse: bool,
    deadline: Deadline,
}

impl Search<'_> {
    /// Returns all leased keys of a range, or `None` if the key lists are too long.
    async fn in_key_lists(&self, range: &KeyRange) -> Result<Option<LeasedKeys>, ClientError> {
        let [_, all_entries] = Lease::rows_of(&[]);
        let entries = self.read(&all_entries, self.part()).await?;
        if entries.rest.is_some() {
            return Ok(None);
        }

        let listed = entries.rows.iter().map(|entry| rows::listed_key(&entry.key));
        let candidates: BTreeSet<Key> =
            listed.filter(|key| range.contains(key.as_bytes())).collect();
        let lease_rows: Vec<Key> = candidates.iter().map(Key::lease_row).collect();
        let leases = self.reads.keys.values(self.version, &lease_rows, self.deadline).await?;

        let attached = candidates.into_iter().zip(leases);
        let attached = attached.filter_map(|(key, row)| Some((key, LeaseId::from_value(&row?)?)));
        let mut keys: Vec<(Key, LeaseId)> = attached.collect();
        if self.reverse {
            keys.reverse();
        }
        Ok(Some(LeasedKeys { keys, rest: None }))
    }

    /// Returns the leased keys among the first keys of a range. A long search outlasts the storages' windows, and continues
    /// in their history.
    async fn in_headers(&self, range: &KeyRange) -> Result<LeasedKeys, ClientError> {
        let (headers, stored) = match self.recent_headers(range).await {
            Err(ClientError::TooOld) => (self.past_headers(range).await?, BTreeMap::new()),
            result => result?,
        };

        let keys = headers.rows.into_iter().filter_map(|header| {
            let lease = stored.get(&header.key).copied().or(header.row.lease)?;
            Some((header.key, lease))
        });
        Ok(LeasedKeys { keys: keys.collect(), rest: headers.rest })
    }

    /// Returns headers, and the stored lease rows of their keys. A key that was leased below format level 13 may have its
    /// lease only there.
    async fn recent_headers(
        &self,
        range: &KeyRange,
    ) -> Result<(RowPage, BTreeMap<Key, LeaseId>), ClientError> {
        let headers = self.read(range, self.part()).await?;
        let keys = || headers.rows.iter().map(|header| &header.key);
        let (Some(least), Some(greatest)) = (keys().min(), keys().max()) else {
            return Ok((headers, BTreeMap::new()));
        };

        let lease_rows = KeyRange::new(least.lease_row(), greatest.lease_row().successor());
        let stored = self.read(&lease_rows, RowOptions::default()).await?.rows.into_iter();
        let stored = stored.filter_map(|stored| {
            stored.key.of_lease_row().zip(LeaseId::from_value(&stored.row.value))
        });
        Ok((headers, stored.collect()))
    }

    async fn past_headers(&self, range: &KeyRange) -> Result<RowPage, ClientError> {
        let view = self.reads.ranges.past(range, self.version, self.deadline.left()).await?;
        match view.page(range, self.part()).await {
            Err(ClientError::Refused(problem)) if problem.code == ErrorCode::HistoryGone => {
                Err(ClientError::TooOld)
            }
            result => result,
        }
    }

    /// Returns the options that read one part of a range, without values.
    fn part(&self) -> RowOptions {
        RowOptions {
            limit: PART_ROWS,
            limit_bytes: PART_BYTES,
            reverse: self.reverse,
            value_limit: 0,
            ..RowOptions::default()
        }
    }

    async fn read(&self, range: &KeyRange, options: RowOptions) -> Result<RowPage, ClientError> {
        self.reads.ranges.at(self.version, self.deadline).page(range, options).await
    }
}
