//! Helps transactions on keys that others keep writing (ADR 32).

use std::time::Duration;

use futures::future::join_all;
use plinth_api::Target;
use plinth_api::contention::{
    RELEASE, RESERVE, RESERVED_RANGES, ReleaseRequest, ReserveRequest, removal_range,
    reservation_key, tracked_keys,
};
use plinth_runtime::Scope;
use plinth_types::{Key, KeyRange};
use tokio::sync::oneshot;

use super::Transaction;
use crate::error::ClientError;
use crate::timeline::{self, Stage};

/// A proxy grants or refuses a reservation within a second.
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// Delays other writers of some keys until it is dropped, for at most a second.
#[derive(Debug)]
pub struct KeyReservation {
    _release: oneshot::Sender<()>,
    is_granted: bool,
}

impl KeyReservation {
    /// Returns true if every proxy has granted the reservation. It may have expired since.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        self.is_granted
    }
}

impl Transaction {
    /// Delays other commits that write users' keys in the first 1,024 of `ranges`, so that they do not make this
    /// transaction conflict. Call it before the first read, and keep the result until the commit has returned.
    ///
    /// `writes` are the keys that this transaction may write, because its commit does not wait for other reservations. Set
    /// `is_paced` for a caller that may only read some of `ranges`, which limits the delays to a fifth of the time.
    ///
    /// This is no lock. The proxies may refuse or forget a reservation, and the commit is checked for conflicts as usual.
    ///
    /// # Errors
    /// As [`Transaction::add_read_conflict`].
    pub async fn reserve(
        &self,
        scope: &Scope,
        mut ranges: Vec<KeyRange>,
        mut writes: Vec<KeyRange>,
        is_paced: bool,
    ) -> Result<KeyReservation, ClientError> {
        let _stage = timeline::enter(Stage::Conflicts);
        let database = &self.database;
        let (id, peers) = (database.env().runtime.random_u64(), database.env().peers.clone());
        self.add_read_conflict(&KeyRange::single(&reservation_key(id)))?;

        for list in [&mut ranges, &mut writes] {
            list.retain(|range| !range.is_empty());
            list.truncate(RESERVED_RANGES);
        }
        let topology = database.topology();
        let proxies: Vec<Target> =
            topology.iter().flat_map(|it| it.commit_proxies()).map(Target::from).collect();

        // A task of its own releases the keys even if the caller is cancelled.
        let ((grant, granted), (release, released)) = (oneshot::channel(), oneshot::channel());
        drop(scope.spawn("reserving keys", async move {
            let Some((first, others)) = proxies.split_first() else { return };
            let (request, end) =
                (ReserveRequest { id, ranges, writes, is_paced }, ReleaseRequest { id });

            // The first proxy orders and paces the contenders. Otherwise two of them could each hold a proxy that the other needs.
            let mut is_granted = peers.call(first, &RESERVE, &request, None, TIMEOUT).await.is_ok();
            if is_granted {
                let request = ReserveRequest { is_paced: false, ..request };
                let replies =
                    join_all(others.iter().map(|it| async {
                        peers.call(it, &RESERVE, &request, None, TIMEOUT).await
                    }))
                    .await;
                is_granted = replies.iter().all(Result::is_ok);
            }

            // A request that has failed may still have been granted, so the keys are released in any case.
            let _ = grant.send(is_granted);
            let _ = released.await;
            join_all(
                proxies
                    .iter()
                    .map(|it| async { peers.call(it, &RELEASE, &end, None, TIMEOUT).await }),
            )
            .await;
        }));

        let is_granted =
            matches!(tokio::time::timeout_at(self.deadline.at, granted).await, Ok(Ok(true)));
        Ok(KeyReservation { _release: release, is_granted })
    }

    /// Makes the transaction conflict with the removal of a key that exists at its read version, but not with overwrites.
    /// If it commits, the key still has its create version, and its count and last version have not decreased.
    ///
    /// For most system keys, it conflicts with every write of the key.
    ///
    /// # Errors
    /// As [`Transaction::add_read_conflict`].
    pub fn add_removal_conflict(&self, key: &Key) -> Result<(), ClientError> {
        let is_tracked = tracked_keys().iter().any(|keys| keys.contains(key.as_bytes()));
        let range = KeyRange::single(key);
        self.add_read_conflict(&if is_tracked { removal_range(&range) } else { range })
    }
}
