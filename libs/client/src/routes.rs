//! Keeps a route to the director and the commit proxies. Unlike storages and coordinators, they have no replica to turn to.
//!
//! A route is checked only while the layout is in doubt or a relay is in use, so a healthy cluster gets no probes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_service::{KnownCoordinators, Transport};
use tokio::time::{Instant, sleep, sleep_until};

use crate::env::Env;
use crate::faults;

/// The pause after a check, before the same peer is checked again. A slow cluster is doubted all the time.
const PAUSE: Duration = Duration::from_millis(400);
/// The time between two attempts to return from a relay to the direct route.
const RETURN_PERIOD: Duration = Duration::from_secs(5);

/// Checks routes until the client ends. The coordinators are the relays.
pub(crate) async fn keep(env: Env, transport: Transport, coordinators: KnownCoordinators) {
    let mut doubted = env.followed.doubted_director();
    let mut next_return = Instant::now();
    let mut checks = FuturesUnordered::new();
    let mut in_flight: BTreeSet<String> = BTreeSet::new();

    loop {
        // Checks run side by side, because that of a dead peer must not delay that of its successor.
        let relayed = transport.relayed_peers();
        let has_relays = !relayed.is_empty();
        let mut peers = Vec::new();
        tokio::select! {
            biased;
            Some(peer) = checks.next() => {
                let peer: String = peer;
                in_flight.remove(&peer);
            }
            () = sleep_until(next_return), if has_relays => {
                next_return = Instant::now() + RETURN_PERIOD;
                peers = relayed;
            }
            changed = doubted.changed() => {
                if changed.is_err() {
                    return;
                }
                peers.extend(doubted.borrow_and_update().clone());
                if let Some(topology) = env.topology() {
                    peers.extend(topology.commit_proxies().map(|proxy| proxy.address.clone()));
                }
            }
        }

        for peer in faults::on_peers(&env.runtime, peers) {
            if in_flight.insert(peer.clone()) {
                checks.push(check(&transport, &coordinators, peer));
            }
        }
    }
}

/// Checks the route to a peer, and returns its address once it may be checked again.
async fn check(transport: &Transport, coordinators: &KnownCoordinators, peer: String) -> String {
    let (relays, _) = coordinators.likely();
    transport.check_route(&peer, &relays).await;
    sleep(PAUSE).await;
    peer
}
