//! Stale reads at a standby. Each request reads the newest state of the primary that the standby has, and reports the
//! primary's version of it.

use std::slice;

use plinth_api::gateway::{KeyAnswer, KeyCount};
use plinth_client::RowRead;
use plinth_data::StandbyView;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange};

use super::pages::{self, Content, ListedRows};
use super::rows;
use crate::core::engine::Scoped;
use crate::core::memory::Reservation;
use crate::core::point_read;
use crate::errors::failed;
use crate::http::request::Listing;

fn admit(scoped: &Scoped<'_>, range: &KeyRange, view: &StandbyView) -> Result<(), Failure> {
    scoped.admit_read(range)?;
    view.check(range).map_err(failed)
}

pub(super) async fn get(
    scoped: &Scoped<'_>,
    key: Key,
    view: StandbyView,
) -> Result<(KeyAnswer, Reservation), Failure> {
    admit(scoped, &KeyRange::single(&key), &view)?;
    let StandbyView { local, primary, .. } = view;
    let (database, keys) = (scoped.database(), slice::from_ref(&key));
    let read = |value_limit, within| async move {
        let mut rows = database.rows_at(keys, local, value_limit, within).await?;
        Ok(RowRead { version: primary, row: rows.pop().flatten() })
    };

    let mut reservation = scoped.begin_read(0).await?;
    let found = point_read::read_one(&mut reservation, 0, read).await?;
    Ok((rows::answer(key, found)?, reservation))
}

/// A standby keeps no history, so the next page of a listing may be from a later state.
pub(super) async fn list_rows(
    scoped: &Scoped<'_>,
    listing: &Listing,
    content: Content,
    view: StandbyView,
) -> Result<(ListedRows, Reservation), Failure> {
    admit(scoped, &listing.range, &view)?;
    let (database, local) = (scoped.database(), view.local);
    let read = |range: KeyRange, options, within| async move {
        database.range_rows_at(&range, local, options, within).await.map_err(failed)
    };

    let mut reservation = scoped.begin_read(0).await?;
    let page = pages::read_page(listing, content, &mut reservation, read).await?;
    Ok((pages::with_cursor(listing, page, view.primary), reservation))
}

pub(super) async fn count(
    scoped: &Scoped<'_>,
    range: &KeyRange,
    view: StandbyView,
) -> Result<KeyCount, Failure> {
    admit(scoped, range, &view)?;
    let count = scoped.database().count_at(range, view.local, scoped.deadline()).await;
    Ok(KeyCount { count: count.map_err(failed)?, version: view.primary })
}
