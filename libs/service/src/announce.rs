//! Making oneself known to the node's foreman.

use std::time::Duration;

use plinth_api::Target;
use plinth_api::foreman::{ANNOUNCE, AnnounceResponse, Announcement};
use plinth_types::{ServiceKind, StoreId};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Context;

/// The time between two announcements, and the time that one may take.
const PERIOD: Duration = Duration::from_secs(1);

/// The readiness check that exists, and fails, during the node's planned stop.
pub const STOPPING_CHECK: &str = "stopping";

/// The directory that is announced: none for a worker that keeps nothing, fixed, or learnt later.
#[derive(Debug)]
pub struct AnnouncedStore(watch::Receiver<Option<StoreId>>);

impl From<Option<StoreId>> for AnnouncedStore {
    fn from(store: Option<StoreId>) -> Self {
        AnnouncedStore(watch::channel(store).1)
    }
}

impl From<watch::Receiver<Option<StoreId>>> for AnnouncedStore {
    fn from(store: watch::Receiver<Option<StoreId>>) -> Self {
        AnnouncedStore(store)
    }
}

/// Announces the service to its node's foreman: at once, when the store changes, and every second. In the foreman's own
/// process, it instead waits for the response to change.
///
/// Returns the foreman's last response. A service that knows no cluster adopts the one named there.
pub fn announce(
    context: &Context,
    foreman: Target,
    store: impl Into<AnnouncedStore>,
) -> watch::Receiver<Option<AnnounceResponse>> {
    let (responses, response) = watch::channel(None);
    let AnnouncedStore(store) = store.into();
    let task = keep_announcing(context.clone(), foreman, store, responses);
    drop(context.scope().spawn("announcing", task));
    response
}

async fn keep_announcing(
    context: Context,
    foreman: Target,
    mut store: watch::Receiver<Option<StoreId>>,
    responses: watch::Sender<Option<AnnounceResponse>>,
) {
    let (mut last_error, mut known) = (None, None);
    loop {
        let (name, pid) = (context.service().name, context.pid().clone());
        let mut announcement = Announcement::new(name, pid, *store.borrow_and_update());
        announcement.known = known.take();

        let is_waiting = announcement.known.is_some();
        let limit = if is_waiting { PERIOD + Announcement::WAIT } else { PERIOD };
        let call =
            async { context.peers().call(&foreman, &ANNOUNCE, &announcement, None, limit).await };
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            Ok(()) = store.changed(), if is_waiting => continue,
        };
        match answer {
            Ok(response) => {
                if context.cluster().is_none()
                    && let Some(cluster) = response.cluster
                {
                    context.set_cluster(cluster);
                }
                if response.stopping {
                    context.set_check(STOPPING_CHECK, Err("this node is stopping".to_owned()));
                } else {
                    // A worker in its own container outlives the foreman that stopped.
                    context.remove_check(STOPPING_CHECK);
                }
                last_error = None;

                // A gateway judges by the regular responses whether its foreman hangs.
                if response.may_wait && name.kind != ServiceKind::Gateway {
                    known = Some(response.clone());
                }
                responses.send_replace(Some(response));
            }
            // Said once, not every second.
            Err(error) if last_error.as_ref() != Some(&error) => {
                tracing::warn!(foreman = foreman.address, %error, "the foreman does not take the announcement; it is repeated");
                last_error = Some(error);
            }
            Err(_) => {}
        }

        tokio::select! {
            biased;
            Ok(()) = store.changed() => {}
            () = sleep(context.runtime().until_tick(PERIOD)) => {}
        }
    }
}
