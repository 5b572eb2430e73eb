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

pub(crate) async fn run(
    scoped: &Scoped<'_>,
    request: RangeRequest,
) -> Result<(RangeResponse, Reservation), Error> {
    let range = validate_range(&request)?;
    if !range.is_empty() {
        scoped.authorize_read(&range)?;
    }
    let mut reader = Reader::new(scoped).await?;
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
    let response = match revision {
        Some(version) => {
            Box::pin(past_range(scoped, &mut reader, &request, &range, version, latest)).await?
        }
        None => {
            select(
                &mut reader,
                Selection::new(&request),
                &range,
                At::Recent(latest),
                &Overlay::default(),
            )
            .await?
        }
    };
    Ok((RangeResponse { header: header(latest), ..response }, reader.finish()))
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
    if version > latest {
        return Err(Status::FUTURE_REVISION.into());
    }
    if version < compaction_floor(scoped, latest).await? {
        return Err(Status::COMPACTED.into());
    }
    select(reader, Selection::new(request), range, At::Past(version), &Overlay::default()).await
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
