//! Range, outside a Txn.

use std::time::Duration;

use plinth_client::{ClientError, Freshness, RowRead};
use plinth_etcd::{RangeRequest, RangeResponse, Status};
use plinth_types::{Key, KeyRange, Version};

use super::compaction::compaction_floor;
use super::overlay::Overlay;
use super::scan::select;
use super::selection::Selection;
use super::validate::validate_range;
use crate::core::engine::Scoped;
use crate::core::memory::Reservation;
use crate::core::reader::{At, Reader};
use crate::etcd::convert::{header, requested_version};
use crate::etcd::error::Error;

/// How long a `serializable` read of one key tries to be strict before it accepts an old value.
const STRICT_TIME: Duration = Duration::from_secs(1);

/// The keys and the version that a Range reads.
pub(super) struct Snapshot {
    pub(super) range: KeyRange,
    pub(super) at: At,
    /// The revision for the response's header.
    pub(super) latest: Version,
}

/// Reads a Range whose whole response fits in memory.
pub(crate) async fn run(
    scoped: &Scoped<'_>,
    request: RangeRequest,
) -> Result<(RangeResponse, Reservation), Error> {
    let mut reader = Reader::new(scoped).await?;
    let Snapshot { range, at, latest } = begin(scoped, &mut reader, &request).await?;
    let response =
        select(&mut reader, Selection::new(&request), &range, at, &Overlay::default()).await?;
    Ok((RangeResponse { header: header(latest), ..response }, reader.finish()))
}

/// Validates and authorizes a Range, and chooses its version.
pub(super) async fn begin(
    scoped: &Scoped<'_>,
    reader: &mut Reader<'_>,
    request: &RangeRequest,
) -> Result<Snapshot, Error> {
    let range = validate_range(request)?;
    if !range.is_empty() {
        scoped.admit_read(&range)?;
    }

    // A single key is read together with the latest version, which saves a round trip.
    let revision = requested_version(request.revision);
    let latest = match range.as_single().filter(|_| revision.is_none()) {
        Some(key) => {
            let value_limit = if request.keys_only || request.count_only {
                0
            } else {
                reader.single_value_limit()
            };
            let RowRead { version, row } =
                latest_row(scoped, key, request.serializable, value_limit).await?;
            reader.learn(key.clone(), row);
            version
        }
        None => scoped.read_version().await?,
    };

    if let Some(version) = revision {
        Box::pin(check_revision(scoped, version, latest)).await?;
    }
    Ok(Snapshot { range, at: revision.map_or(At::Recent(latest), At::Past), latest })
}

/// Reads at a revision that the client named, unless it is above `latest` or compacted.
pub(super) async fn past_range(
    scoped: &Scoped<'_>,
    reader: &mut Reader<'_>,
    request: &RangeRequest,
    range: &KeyRange,
    version: Version,
    latest: Version,
) -> Result<RangeResponse, Error> {
    check_revision(scoped, version, latest).await?;
    select(reader, Selection::new(request), range, At::Past(version), &Overlay::default()).await
}

async fn check_revision(
    scoped: &Scoped<'_>,
    version: Version,
    latest: Version,
) -> Result<(), Error> {
    if version > latest {
        return Err(Status::FUTURE_REVISION.into());
    }
    if version < compaction_floor(scoped, latest).await? {
        return Err(Status::COMPACTED.into());
    }
    Ok(())
}

/// A `serializable` read of etcd is only milliseconds behind, and clients rely on that. It is therefore strict
/// unless the cluster cannot commit.
async fn latest_row(
    scoped: &Scoped<'_>,
    key: &Key,
    may_be_stale: bool,
    value_limit: u32,
) -> Result<RowRead, ClientError> {
    let (database, deadline) = (scoped.database(), scoped.deadline());
    let within = if may_be_stale { STRICT_TIME.min(deadline) } else { deadline };
    match database.get_row(key, Freshness::Strict, value_limit, within).await {
        Err(ClientError::Unavailable { .. }) if may_be_stale => {
            Box::pin(database.get_row(key, Freshness::Stale, value_limit, deadline)).await
        }
        read => read,
    }
}
