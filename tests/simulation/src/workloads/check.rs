//! Keeps replica checks running while things break. The run fails if one of them finds a difference.

use std::time::Duration;

use plinth_api::check::{CheckSpeed, SET_SPEED};
use plinth_api::{Client, Target};

use crate::scene::Scene;

/// The pause between two requests.
const PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run(scene: Scene) {
    let peers = Client::new(scene.peers.clone());
    while scene.is_working() {
        let status = scene.any_gateway().status().await.ok();
        if let Some(director) = status.and_then(|status| status.coordinator?.director) {
            let (target, request) = (Target::from(&director.pid), CheckSpeed { fast: true });
            // The director may be recovering or gone.
            let _ = peers.call(&target, &SET_SPEED, &request, None, TIMEOUT).await;
        }
        // Not scaled by the seed's pace, which would delay the end of the run.
        tokio::time::sleep(PAUSE).await;
    }
}
