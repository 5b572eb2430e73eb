//! Requests for the list of leases and for the size of a prefix.

use plinth_api::leases::LeaseId;
use plinth_api::space::{FolderQuery, MAX_FOLDERS};
use plinth_data::errors::invalid;
use plinth_data::lease_query::LeaseQuery;
use plinth_service::Failure;
use plinth_system_config::BOUNDARY_BYTES;
use plinth_types::{KEY_LIMIT, Key, KeyRange};

use super::input::{Input, Parse};

const DEFAULT_LEASES: usize = 100;
const MAX_LEASES: usize = 1_000;
const DEFAULT_FOLDERS: usize = 20;
const MAX_DELIMITER_BYTES: usize = 16;

impl Parse for LeaseQuery {
    fn parse(input: &mut Input<'_>) -> Result<LeaseQuery, Failure> {
        if let Some(name) = user_key(input, "lock", KEY_LIMIT - 1)? {
            return Ok(LeaseQuery::OfLock(name));
        }

        let limit = limit(input, DEFAULT_LEASES, MAX_LEASES)?;
        let Some(prefix) = user_key(input, "prefix", KEY_LIMIT)? else {
            return Ok(LeaseQuery::All {
                from: input.value("cursor")?.unwrap_or(LeaseId(0)),
                limit,
            });
        };

        let mut range = KeyRange::of_prefix(&prefix);
        if let Some(from) = input.base64("cursor")? {
            if !range.contains(&from) {
                return Err(invalid("cursor", "the cursor belongs to a listing of another prefix"));
            }
            range.from = from.into();
        }
        Ok(LeaseQuery::OfKeys { range, limit })
    }
}

impl Parse for FolderQuery {
    fn parse(input: &mut Input<'_>) -> Result<FolderQuery, Failure> {
        // The storages' samples keep only this much of each key.
        let prefix = user_key(input, "prefix", BOUNDARY_BYTES)?.unwrap_or_default();
        let mut delimiter = input.bytes("delimiter").map_or_else(|| Key::from("/"), Key::from);
        if !(1..=MAX_DELIMITER_BYTES).contains(&delimiter.0.len()) {
            let detail = format!("delimiter must have 1 to {MAX_DELIMITER_BYTES} bytes");
            return Err(invalid("delimiter", detail));
        }
        if input.flag("tuples")? && delimiter.as_bytes() == b"/" {
            delimiter = Key::default();
        }
        Ok(FolderQuery { prefix, delimiter, limit: limit(input, DEFAULT_FOLDERS, MAX_FOLDERS)? })
    }
}

fn user_key(
    input: &mut Input<'_>,
    name: &'static str,
    max_bytes: usize,
) -> Result<Option<Key>, Failure> {
    input.bytes(name).map(|bytes| checked_user_key(Key::from(bytes), name, max_bytes)).transpose()
}

/// Refuses a system key or a long one, as the parameter `name`.
pub(super) fn checked_user_key(key: Key, name: &str, max_bytes: usize) -> Result<Key, Failure> {
    if key.is_system() {
        return Err(invalid(name, format!("{name} must not begin with \\xff, as system keys do")));
    }
    if key.0.len() > max_bytes {
        let detail = format!("{name} has {} bytes; the limit is {max_bytes}", key.0.len());
        return Err(invalid(name, detail));
    }
    Ok(key)
}

fn limit(input: &mut Input<'_>, default: usize, max: usize) -> Result<usize, Failure> {
    let limit = input.value("limit")?.unwrap_or(default);
    if !(1..=max).contains(&limit) {
        return Err(invalid("limit", format!("limit must be between 1 and {max}")));
    }
    Ok(limit)
}
