//! Decides when routes are checked: while a peer is in doubt or a relay is in use, so a healthy cluster gets no probes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{KnownCoordinators, Transport};

/// The time between two attempts to return from a relay to the direct route.
const RETURN_PERIOD: Duration = Duration::from_secs(5);

impl Transport {
    /// Checks the routes to the peers that `doubts` names by `host:port`, until it ends. The coordinators are the relays.
    ///
    /// A dead or slow peer is doubted all the time, so each check is followed by a `pause` in which that peer gets no other.
    pub async fn keep_routes(
        self,
        mut doubts: BoxStream<'static, Vec<String>>,
        coordinators: KnownCoordinators,
        pause: Duration,
    ) {
        let mut next_return = Instant::now();
        let mut checks = FuturesUnordered::new();
        let mut in_flight: BTreeSet<String> = BTreeSet::new();

        loop {
            // Checks run side by side, because that of a dead peer must not delay that of its successor.
            let relayed = self.relayed_peers();
            let peers = tokio::select! {
                biased;
                Some(peer) = checks.next() => {
                    let peer: String = peer;
                    in_flight.remove(&peer);
                    continue;
                }
                () = sleep_until(next_return), if !relayed.is_empty() => {
                    next_return = Instant::now() + RETURN_PERIOD;
                    relayed
                }
                doubted = doubts.next() => {
                    let Some(doubted) = doubted else { return };
                    doubted
                }
            };

            for peer in peers {
                if in_flight.insert(peer.clone()) {
                    checks.push(check(&self, &coordinators, peer, pause));
                }
            }
        }
    }
}

/// Checks the route to a peer, and returns its address once it may be checked again.
async fn check(
    transport: &Transport,
    coordinators: &KnownCoordinators,
    peer: String,
    pause: Duration,
) -> String {
    let (relays, _) = coordinators.likely();
    transport.check_route(&peer, &relays).await;
    sleep(pause).await;
    peer
}
