//! The current route to each peer.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use plinth_api::TransportError;
use tokio::sync::Notify;

/// One route to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerRoute<'a> {
    /// The peer's `host:port`.
    pub(crate) peer: &'a str,
    /// The relay's `host:port`, or `None` for the direct route.
    pub(crate) relay: Option<Arc<str>>,
}

impl<'a> PeerRoute<'a> {
    pub(crate) const fn direct(peer: &'a str) -> PeerRoute<'a> {
        PeerRoute { peer, relay: None }
    }

    /// Returns the name under which the route's connections and link are kept. No two routes share them.
    pub(crate) fn key(&self) -> Cow<'a, str> {
        match &self.relay {
            None => Cow::Borrowed(self.peer),
            Some(relay) => Cow::Owned(format!("{} through {relay}", self.peer)),
        }
    }
}

/// The routes of one transport.
#[derive(Default)]
pub(crate) struct RouteTable {
    /// The relay of each peer that is not called directly.
    relays: Mutex<BTreeMap<String, Arc<str>>>,
    interrupted: Notify,
}

impl RouteTable {
    pub(crate) fn current<'a>(&self, peer: &'a str) -> PeerRoute<'a> {
        PeerRoute { peer, relay: self.relays.lock().get(peer).cloned() }
    }

    pub(crate) fn relayed_peers(&self) -> Vec<String> {
        self.relays.lock().keys().cloned().collect()
    }

    /// Sets the route of later calls. Calls in flight continue on theirs.
    pub(crate) fn set(&self, route: &PeerRoute<'_>) {
        match &route.relay {
            Some(relay) => self.relays.lock().insert(route.peer.to_owned(), Arc::clone(relay)),
            None => self.relays.lock().remove(route.peer),
        };
    }

    /// Fails the requests in flight whose route is no longer the current one.
    pub(crate) fn interrupt(&self) {
        self.interrupted.notify_waiters();
    }

    /// Runs a request until it ends or is [interrupted](RouteTable::interrupt). An interrupted one may have had its effect.
    pub(crate) async fn unless_interrupted<T>(
        &self,
        route: &PeerRoute<'_>,
        request: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let interruption = async {
            loop {
                // Subscribe before the check, so that no interruption passes unnoticed in between.
                let interrupted = self.interrupted.notified();
                if self.current(route.peer) != *route {
                    return;
                }
                interrupted.await;
            }
        };

        tokio::select! {
            biased;
            result = request => result,
            () = interruption => Err(TransportError::Broken {
                peer: route.peer.to_owned(),
                detail: "its route has failed".to_owned(),
            }),
        }
    }
}
