//! Reads a range in small pages and hashes it.

use plinth_api::check::{CHECKSUM_ROWS, Checksum, DataSize};
use plinth_api::storage::RangeRead;
use plinth_service::Failure;
use plinth_types::{KeyRange, KeyRow, Row, Value};

use super::rows;
use crate::format::row;
use crate::shard::query::Query;
use crate::support::command::Handle;

/// A checksum's byte limit is its row limit times this.
const BYTES_PER_ROW: u64 = 256;
/// Rows in the first page. Later pages are sized from the rows seen so far.
const FIRST_PAGE_ROWS: u64 = 16;
const PAGE_ROWS: u64 = 500;
const PAGE_BYTES: u64 = 128 << 10;

/// Hashes the first rows of a range, at the version of `base`. The limits are tested after each row, so the result does
/// not depend on where pages end, which may vary between replicas.
pub(super) async fn checksum(
    handle: &Handle,
    base: &Query,
    mut range: KeyRange,
    limit: u32,
) -> Result<Checksum, Failure> {
    let limit = u64::from(limit.clamp(1, CHECKSUM_ROWS));
    let (mut crc, mut size, mut hashed) = (0, DataSize::default(), 0);
    let mut page_rows = FIRST_PAGE_ROWS;
    loop {
        let read =
            RangeRead { range, limit: page_rows.min(limit - size.rows) as u32, reverse: false };
        let query = Query { ranges: vec![read], ..base.clone() };
        let page = rows::read(handle, query).await?.into_range();
        for KeyRow { key, row } in &page.rows {
            let Row { value, changed, .. } = row;
            crc = crc32c::crc32c_append(crc, &changed.unwrap_or_default().0.to_be_bytes());
            // Default fields are left out, so that the checksum agrees with those of releases without them.
            if !row.has_default_fields() {
                let header = row::encode(&Row { value: Value::default(), ..row.clone() });
                crc = crc32c::crc32c_append(crc, &header);
            }
            for part in [key.as_bytes(), value.as_bytes()] {
                crc = crc32c::crc32c_append(crc, &(part.len() as u64).to_be_bytes());
                crc = crc32c::crc32c_append(crc, part);
            }
            let bytes = (key.0.len() + value.0.len()) as u64;
            hashed += bytes;
            size.rows += 1;
            if !key.is_system() {
                size.keys += 1;
                size.bytes += bytes;
            }
            if size.rows >= limit || hashed >= limit * BYTES_PER_ROW {
                return Ok(Checksum { crc, size, next: Some(key.successor()) });
            }
        }
        match page.rest {
            Some(rest) => range = rest,
            None => return Ok(Checksum { crc, size, next: None }),
        }
        page_rows = (PAGE_BYTES * size.rows / hashed.max(1)).clamp(1, PAGE_ROWS);
    }
}
