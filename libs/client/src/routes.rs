//! Keeps a route to the director and the commit proxies. Unlike storages and coordinators, they have no replica to turn to.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::unfold;
use plinth_service::{KnownCoordinators, Transport};

use crate::env::Env;
use crate::faults;

/// The pause between two checks of a peer. Clients wait meanwhile, so it is short.
const PAUSE: Duration = Duration::from_millis(400);

/// Has their routes checked whenever the layout is in doubt, until the client ends.
pub(crate) async fn keep(env: Env, transport: Transport, coordinators: KnownCoordinators) {
    let doubted = env.followed.doubted_director();
    let doubts = unfold((env, doubted), |(env, mut doubted)| async move {
        doubted.changed().await.ok()?;

        let mut peers = Vec::from_iter(doubted.borrow_and_update().clone());
        if let Some(topology) = env.topology() {
            peers.extend(topology.commit_proxies().map(|proxy| proxy.address.clone()));
        }
        Some((faults::on_peers(&env.runtime, peers), (env, doubted)))
    });
    transport.keep_routes(doubts.boxed(), coordinators, PAUSE).await;
}
