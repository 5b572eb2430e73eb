//! Range, outside a Txn.

use plinth_data::Freshness;
use plinth_data::engine::Scoped;
use plinth_data::memory::Reservation;
use plinth_data::reader::{At, Reader};
use plinth_data::view::{Moment, View};
use plinth_etcd::{RangeRequest, RangeResponse, Status};
use plinth_types::{KeyRange, Version};

use super::overlay::Overlay;
use super::scan::select;
use super::selection::Selection;
use super::validate::validate_range;
use crate::convert::{header, requested_version};
use crate::error::Error;

/// The version that a Range reads.
pub(super) struct Snapshot {
    pub(super) at: At,
    /// The revision for the response's header.
    pub(super) revision: Version,
}

/// Reads a Range whose whole response fits in memory.
pub(crate) async fn run(
    scoped: &Scoped<'_>,
    request: RangeRequest,
) -> Result<(RangeResponse, Reservation), Error> {
    let range = validate_range(&request)?;
    let view = view_of(scoped, &request, &range).await?;
    let mut reader = Reader::new(&view).await?;

    let Snapshot { at, revision } = begin(&mut reader, &request, &range).await?;
    let response =
        select(&mut reader, Selection::new(&request), &range, at, &Overlay::default()).await?;
    Ok((RangeResponse { header: header(revision), ..response }, reader.finish()))
}

/// A standby serves a Range that is `serializable`.
pub(super) fn freshness(request: &RangeRequest) -> Freshness {
    if request.serializable { Freshness::Stale } else { Freshness::Strict }
}

/// Authorizes a Range of these keys. As in etcd, an empty range needs no grant.
pub(super) async fn view_of<'a>(
    scoped: &'a Scoped<'a>,
    request: &RangeRequest,
    range: &'a KeyRange,
) -> Result<View<'a>, Error> {
    let moment = Moment { at: None, freshness: freshness(request) };
    if range.is_empty() {
        return Ok(scoped.empty_view(range, moment).await?);
    }
    Ok(scoped.view(range, moment).await?)
}

/// Chooses the version of a Range.
pub(super) async fn begin(
    reader: &mut Reader<'_>,
    request: &RangeRequest,
    range: &KeyRange,
) -> Result<Snapshot, Error> {
    let scoped = reader.view().scoped();

    // A standby has only its newest state, and gives it the primary's revision.
    let requested = requested_version(request.revision);
    if let Some(state) = reader.view().standby() {
        return match requested {
            Some(version) if version < state.unchanged_since => Err(Status::COMPACTED.into()),
            Some(version) if version > state.primary => Err(Status::FUTURE_REVISION.into()),
            _ => Ok(Snapshot { at: At::Recent(state.local), revision: state.primary }),
        };
    }

    let latest = match range.as_single().filter(|_| requested.is_none()) {
        Some(key) => {
            reader.read_with_latest(key, !request.keys_only && !request.count_only).await?
        }
        None => scoped.latest_change().await?,
    };

    if let Some(version) = requested {
        Box::pin(check_revision(scoped, version, latest.version)).await?;
    }
    let at = requested.map_or(At::Recent(latest.version), At::Past);
    Ok(Snapshot { at, revision: latest.last_change })
}

/// Reads at a revision that the client named, unless it is above `latest` or compacted.
pub(super) async fn past_range(
    reader: &mut Reader<'_>,
    request: &RangeRequest,
    range: &KeyRange,
    version: Version,
    latest: Version,
) -> Result<RangeResponse, Error> {
    check_revision(reader.view().scoped(), version, latest).await?;
    select(reader, Selection::new(request), range, At::Past(version), &Overlay::default()).await
}

/// The versions between the revision and the read version `latest` are accepted, because the HTTP API reports them.
async fn check_revision(
    scoped: &Scoped<'_>,
    version: Version,
    latest: Version,
) -> Result<(), Error> {
    if version > latest {
        return Err(Status::FUTURE_REVISION.into());
    }
    if version < scoped.compaction_floor(latest).await? {
        return Err(Status::COMPACTED.into());
    }
    Ok(())
}
