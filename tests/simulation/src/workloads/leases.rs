//! Leases: a key never expires before its TTL, does expire once the cluster has healed, and stays if it is overwritten
//! without a TTL. `tests/api/leases.rs` has the exact bounds on lateness.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use plinth_api::gateway::Written;
use tokio::time::{Instant, sleep, sleep_until};

use crate::scene::Scene;
use crate::user::Fate;

pub(crate) const USERS: usize = 3;
/// The pause between reads of a key.
const POLL: Duration = Duration::from_millis(200);
/// How long a key may be read beyond its TTL in a healed cluster.
const LATE: Duration = Duration::from_secs(10);
/// How long reads may fail in a healed cluster. Other checks report that.
const GIVE_UP: Duration = Duration::from_secs(60);

pub(crate) async fn run(scene: Scene, user: usize) {
    let mut permanent = Vec::new();
    for number in (0..).take_while(|_| scene.is_working()) {
        let key = format!("leased/{user}/{number}");
        match hold(&scene, &key).await {
            Ok(true) => permanent.push(key),
            Ok(false) => {}
            Err(seen) => return scene.findings.report("leases", format!("{key} {seen}")),
        }
        sleep(POLL).await;
    }
    for key in permanent {
        if let Ok((_, None)) = scene.any_gateway().get(&key).await {
            scene.findings.report("leases", format!("{key} expired after it was overwritten"));
        }
    }
}

/// Follows one key until it expires. Returns true if it was overwritten instead.
async fn hold(scene: &Scene, key: &str) -> Result<bool, String> {
    let put = async |path: &str| scene.any_gateway().request(Method::PUT, path, Bytes::new()).await;
    let ttl = Duration::from_secs(1 + scene.below(2) as u64);
    let mut safe_until = Instant::now() + ttl;
    let response = put(&format!("/v1/keys/{key}?ttl={}s", ttl.as_secs())).await;
    let written = response.ok().and_then(|it| serde_json::from_slice::<Written>(it.body()).ok());
    let Some(lease) = written.and_then(|written| written.lease) else { return Ok(false) };
    let ended = |safe_until: Instant| match safe_until.saturating_duration_since(Instant::now()) {
        Duration::ZERO => Ok(false),
        early => Err(format!("expired {early:?} early")),
    };
    // Renewals and overwrites come at about the time of expiry, so that they race with it.
    let about = |at: Instant| at + Duration::from_millis(scene.below(600) as u64) - POLL;
    if scene.below(3) == 0 {
        sleep_until(about(safe_until)).await;
        let sent = Instant::now();
        match put(&format!("/v1/leases/{lease}")).await.map(|response| response.status()) {
            Ok(StatusCode::OK) => safe_until = sent + ttl,
            Ok(StatusCode::NOT_FOUND) => return ended(safe_until),
            _ => {}
        }
    }
    if scene.below(3) == 0 {
        sleep_until(about(safe_until)).await;
        return Ok(matches!(scene.any_gateway().put(key, "permanent").await, Fate::Committed(_)));
    }
    let (mut seen_for, mut give_up) = (Duration::ZERO, Instant::now() + GIVE_UP);
    while Instant::now() < give_up {
        match scene.any_gateway().get(key).await {
            Ok((_, None)) => return ended(safe_until),
            _ if scene.is_working() => give_up = Instant::now() + GIVE_UP,
            // Crippled storages can hold commits for longer, and the lease clock stops while renewals are impossible.
            Ok(_) if seen_for > ttl + LATE && scene.is_throttled => break,
            Ok(_) if seen_for > ttl + LATE => return Err(format!("is late by more than {LATE:?}")),
            Ok(_) => seen_for += POLL,
            Err(_) => {}
        }
        sleep(POLL).await;
    }
    Ok(false)
}
