//! Chooses the route to a peer, by probing it on each.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::Request;
use plinth_api::{Target, TimeLimit};
use tokio::time::{Instant, sleep};

use super::PeerRoute;
use crate::Transport;

/// How long the current route is probed alone. Most recoveries end sooner, so the death of a peer seldom costs the relays anything.
const HEAD_START: Duration = Duration::from_millis(250);
/// The time limit of a probe. Through a relay, it takes about six round trips.
const PROBE_LIMIT: Duration = Duration::from_secs(2);

impl Transport {
    /// Tests the route to the peer at `host:port`, and takes another one if only that works. Takes up to about 5 s.
    ///
    /// The candidates are the direct route, which is preferred, and a tunnel through each of `relays`. Calls that are waiting on
    /// a failed route end with [`Broken`](plinth_api::TransportError::Broken). Run only one check of a peer at a time.
    pub fn check_route<'a>(&'a self, peer: &'a str, relays: &'a [Target]) -> BoxFuture<'a, ()> {
        self.choose_route(peer, relays).boxed()
    }

    /// Returns the addresses of the peers that are called through a relay. Only [`Transport::check_route`] ends that.
    #[must_use]
    pub fn relayed_peers(&self) -> Vec<String> {
        self.routes().relayed_peers()
    }

    /// Returns true if the peer at `host:port` is called through a relay.
    #[must_use]
    pub fn is_relayed(&self, peer: &str) -> bool {
        self.routes().current(peer).relay.is_some()
    }

    async fn choose_route(&self, peer: &str, relays: &[Target]) {
        let current = self.routes().current(peer);
        let direct = PeerRoute::direct(peer);

        let replacement = tokio::select! {
            biased;
            true = self.responds(&current, PROBE_LIMIT) => None,
            replacement = self.find_replacement(&current, relays) => replacement,
        };

        if let Some(replacement) = replacement {
            if let Some(relay) = replacement.relay.as_deref() {
                tracing::warn!(peer, relay, "a peer is unreachable, and is called through a relay");
            }
            self.routes().set(&replacement);
            self.interrupt(&current);
        } else if current != direct && self.responds(&direct, PROBE_LIMIT / 2).await {
            // The tunnel still works, so its calls can finish.
            tracing::info!(peer, "a peer is called directly again");
            self.routes().set(&direct);
            self.retire(&current);
        }
    }

    /// Returns the route to take instead of `current`, which has not responded so far. Returns `None` to keep it.
    async fn find_replacement<'a>(
        &self,
        current: &PeerRoute<'a>,
        relays: &[Target],
    ) -> Option<PeerRoute<'a>> {
        sleep(HEAD_START).await;

        let direct = PeerRoute::direct(current.peer);
        let mut candidates = vec![direct.clone()];
        for relay in relays {
            let relay = Some(Arc::from(relay.address.as_str()));
            candidates.push(PeerRoute { peer: current.peer, relay });
        }

        let began = Instant::now();
        let mut probes = FuturesUnordered::new();
        for route in candidates {
            if route != *current {
                probes.push(async move { (self.responds(&route, PROBE_LIMIT).await, route) });
            }
        }

        while let Some((has_responded, route)) = probes.next().await {
            if has_responded {
                // A peer that was only slow now responds on every route, and its calls must not be interrupted.
                let limit = HEAD_START.max(began.elapsed());
                return if self.responds(current, limit).await { None } else { Some(route) };
            }
        }

        // The other routes may have failed at once, so a tunnel gets its full time. Without a response the peer is probably
        // gone, and its relay can be forgotten.
        if *current == direct || self.responds(current, PROBE_LIMIT).await {
            None
        } else {
            Some(direct)
        }
    }

    /// Returns true if a process at the peer's address sends any response on this route.
    fn responds<'a>(&'a self, route: &'a PeerRoute<'a>, limit: Duration) -> BoxFuture<'a, bool> {
        let probe = Request::get(format!("http://{}/livez", route.peer));
        let probe = probe.extension(TimeLimit(limit)).body(Bytes::new());
        Box::pin(async move {
            let Ok(probe) = probe else { return false };
            self.send_on(probe, route).await.is_ok()
        })
    }
}
