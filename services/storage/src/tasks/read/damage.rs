//! Refuses a read that has met damage, and names the key.
//!
//! The store reads many rows at once, and its errors name only a file. So the rows of the failed
//! read are read again one by one. Damage to the history, or to a block of a scanned range, has no
//! key that could be named.
//!
//! Clients give up on data that is marked as corrupt, so both reads must have found corruption. Any
//! other error, such as too many open files, may pass.

use plinth_api::storage::{ROW_RESPONSE_BYTES, RangeContent, RangeRead, RowChanges};
use plinth_service::Reply;
use plinth_store::{Direction, Reader, StoreError, Table};
use plinth_types::{Key, KeyRange, Version};

use crate::format::page::COUNTED_ROWS;
use crate::format::row;
use crate::format::tables::{self, SCAN, USER};
use crate::refusal::Refusal;
use crate::shard::query::Query;
use crate::support::command::refuse;
use crate::support::delivery::Delivery;
use crate::support::env::Env;
use crate::support::shards::Shards;

/// A search of a range ends after this many bytes, which exceed a response and its read-ahead.
const SEARCHED_BYTES: usize = 2 * ROW_RESPONSE_BYTES;

/// Repeats a read of the history that has found corruption. No search could confirm that.
pub(crate) fn twice_if_corrupt<T>(
    read: impl Fn() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    match read() {
        Err(StoreError::Corrupt { .. }) => read(),
        result => result,
    }
}

/// Reads the changes after a version, and returns fewer if there is damage among them. `read` takes
/// the last version to include.
///
/// Only damage in the first changed version is an error. Replicas that have damage in different
/// versions would otherwise all refuse the same page, and the client would take it for lost.
pub(crate) fn changes_before_damage(
    after: Version,
    through: Version,
    read: impl Fn(Version) -> Result<RowChanges, StoreError>,
) -> Result<RowChanges, StoreError> {
    let damage = match twice_if_corrupt(|| read(through)) {
        Err(error @ StoreError::Corrupt { .. }) => error,
        result => return result,
    };

    let (mut unchanged, mut corrupt) = (after, through);
    while unchanged.plus(1) < corrupt {
        let middle = Version(unchanged.0.midpoint(corrupt.0));
        match read(middle) {
            // The part ends at a commit, because `middle` may lie between two epochs.
            Ok(part) => match part.changes.iter().map(|change| change.version).max() {
                Some(version) => return Ok(RowChanges { version, ..part }),
                None => unchanged = middle,
            },
            Err(StoreError::Corrupt { .. }) => corrupt = middle,
            Err(error) => return Err(error),
        }
    }
    Err(damage)
}

/// Records the error for the director's next poll, and responds once the key has been searched for.
/// `was_repeated` is true if the error is from [`twice_if_corrupt`].
pub(super) fn refuse_read(
    env: &Env,
    shards: &Shards,
    query: Query,
    error: StoreError,
    was_repeated: bool,
    reply: Reply<Delivery>,
) {
    // The replica check learns of the damage from the response.
    if !query.bypasses_cache {
        *env.store.failed_read() = Some(error.clone());
    }

    // Clients put the keys of only one shard in a request.
    let first = query.keys.first().or(query.ranges.first().map(|read| &read.range.from));
    let stream = first.and_then(|key| shards.serving(key).ok());
    let Some(stream) = stream.filter(|_| matches!(error, StoreError::Corrupt { .. })) else {
        return refuse(reply, error.into());
    };
    let table = tables::table(stream.tag());

    let search = env.read_archive(move |store| {
        let found = if reply.is_closed() { None } else { search_query(store, table, &query) };
        (reply, found)
    });
    let task = async move {
        let (reply, found) = search.await;
        let unnamed = Refusal::Store(error);
        refuse(reply, found.unwrap_or(if was_repeated { unnamed.confirmed() } else { unnamed }));
    };
    drop(env.context.scope().spawn("naming a damaged key", task));
}

/// Returns the refusal for an error of the second read, if that confirms corruption.
fn confirm(key: Option<&Key>, error: StoreError) -> Option<Refusal> {
    matches!(error, StoreError::Corrupt { .. }).then(|| match key {
        Some(key) => Refusal::DamagedKey(key.clone(), error),
        None => Refusal::DamagedRange(error),
    })
}

/// Returns the refusal for the first corrupt data of a query. Blocks.
fn search_query(store: &dyn Reader, table: Table, query: &Query) -> Option<Refusal> {
    for key in &query.keys {
        if let Err(error) = store.get(table, key.as_bytes()) {
            return confirm(Some(key), error);
        }
    }
    query.ranges.iter().find_map(|read| search_range(store, table, read, query.content))
}

/// Returns true if a range read asks for a value of this size. One that asks for no values may be
/// on behalf of a user who may only write, and must not learn any key's name.
fn wants_value(content: RangeContent, bytes: usize) -> bool {
    matches!(content, RangeContent::Rows { value_limit } if bytes <= value_limit as usize)
}

fn search_range(
    store: &dyn Reader,
    table: Table,
    read: &RangeRead,
    content: RangeContent,
) -> Option<Refusal> {
    let direction = if read.reverse { Direction::Reverse } else { Direction::Forward };
    let max_rows = read.limit.min(COUNTED_ROWS) as usize + SCAN;
    let (mut rows, mut bytes) = (0, 0);

    let mut rest = Some(read.range.clone());
    while let Some(range) = rest.filter(|range| !range.is_empty()) {
        let headers = match tables::scan(store, tables::headers_of(table), &range, direction, SCAN)
        {
            Ok(headers) => headers,
            Err(error) => return confirm(range.as_single(), error),
        };
        for (key, stored) in &headers.rows {
            if rows >= max_rows || bytes >= SEARCHED_BYTES {
                return None;
            }
            rows += 1;
            if table == USER
                && row::is_stub(stored)
                && wants_value(content, row::value_bytes(stored))
            {
                bytes += row::value_bytes(stored);
                let key = Key(key.clone());
                if let Err(error) = tables::scan(store, USER, &KeyRange::single(&key), direction, 1)
                {
                    return confirm(Some(&key), error);
                }
            }
        }
        rest = tables::split(&range, &headers, direction).1;
    }
    None
}

#[cfg(test)]
mod tests {
    use plinth_api::storage::RowChange;
    use plinth_service::Failure;

    use super::*;

    #[test]
    fn only_values_that_a_read_asks_for_are_searched() {
        let rows = |value_limit| RangeContent::Rows { value_limit };
        assert!(wants_value(rows(2_000), 2_000) && wants_value(rows(u32::MAX), 2_000));
        for content in [RangeContent::Count, rows(0), rows(1_999)] {
            assert!(!wants_value(content, 2_000), "{content:?}");
        }
    }

    #[test]
    fn the_changes_before_a_damaged_one_are_served() {
        // The version 700 has an intact change, and 701 a damaged one.
        let read_after = |after| {
            changes_before_damage(Version(after), Version(1_000_000), |through| {
                if through >= Version(701) {
                    return Err(StoreError::Corrupt { path: "file".into(), detail: "sum".into() });
                }
                let changes =
                    Vec::from_iter((after < 700 && through.0 >= 700).then(|| RowChange {
                        version: Version(700),
                        key: Key::from("a"),
                        row: None,
                        previous: None,
                        is_previous_lost: true,
                        to: None,
                    }));
                Ok(RowChanges { version: through, changes, ..RowChanges::default() })
            })
        };

        let part = read_after(5).unwrap();
        assert_eq!((part.version, part.changes.len()), (Version(700), 1));
        assert!(matches!(read_after(700), Err(StoreError::Corrupt { .. })));
    }

    #[test]
    fn only_confirmed_corruption_is_marked() {
        let key = Key::from("a");
        let io = StoreError::Io { path: "file".into(), detail: "too many open files".into() };
        let corrupt = StoreError::Corrupt { path: "file".into(), detail: "checksum".into() };
        for key in [Some(&key), None] {
            assert!(confirm(key, io.clone()).is_none());
            let Failure(problem) = Failure::from(confirm(key, corrupt.clone()).unwrap());
            assert!(problem.is_corruption());
            assert_eq!(problem.damaged_key().as_ref(), key);
        }
        assert!(!Failure::from(Refusal::Store(corrupt)).0.is_corruption());
    }
}
