//! A greedy tenant floods the gateways with new keys and watches, beside a modest one that stays within its limits.
//!
//! Faults may fail any request, so the checks judge only the stored keys and the refusals: 413 for a quota, and 429 for a rate
//! or a share. The workload must run alone, because its users close the cluster until it has healed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::{FutureExt as _, join_all};
use http::{Method, Response, StatusCode};
use plinth_api::TransportError;
use plinth_api::gateway::KeyCount;
use plinth_simulation::Simulation;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster::Shape;
use crate::scene::{Scene, Stage};
use crate::user::{Fate, Gateway};

/// The greedy tenant's new keys exceed its quota by at most the documented margin.
const BOUND: &str = "tenants: bound";
/// Its deletions, and its updates that add nothing, are never refused for the quota.
const UPDATES: &str = "tenants: updates";
/// It writes again after freeing space in a healed cluster.
const FREED: &str = "tenants: freed";
/// The modest tenant is never refused.
const FAIRNESS: &str = "tenants: fairness";
/// Users can be added and removed while nothing is broken.
const USERS: &str = "tenants: users";

const QUOTA_BYTES: u64 = 100_000;
/// One gateway's share of the smallest margin: docs/internals/authentication.md.
const SHARE_BYTES: u64 = (3 << 19) / 3;
/// A gateway passes this mark when it begins to count the greedy tenant's bytes, and so gets a new share.
const NEW_SHARE: &str = "gateway.quota_of.greedy";

/// The key that the greedy tenant keeps updating, as a control plane renews its leader's.
const LEADER: &str = "greedy/leader";
const FLOOD_PREFIX: &str = "greedy/flood/";
const FLOOD_VALUE: &[u8] = &[b'v'; 16_000];
/// The bytes of a key of the flood, which ends in twelve digits, with its value.
const FLOOD_BYTES: u64 = (FLOOD_PREFIX.len() + 12 + FLOOD_VALUE.len()) as u64;
/// The connections that write new keys, at each gateway.
const FLOODERS: usize = 4;
/// The connections that wait for changes at the first gateway. They outnumber its request permits.
const WATCHERS: usize = 56;

/// How long a step may take while nothing is broken. A healed cluster has as long to become ready.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(400);
/// The shortest time between two rounds of a client, which keeps the modest tenant far below its rate limit.
const PAUSE: Duration = Duration::from_millis(10);

type Reply = Result<Response<Bytes>, TransportError>;

/// Gives each gateway 48 request permits, and so a reserve of three. The modest tenant needs one, and can get a second
/// while the gateway still works on a request that has timed out.
pub(crate) fn limit_gateways(shape: &mut Shape) {
    shape.tuning.gateway.flags.max_requests = Some(48);
}

/// Both tenants, with a client at each gateway.
pub(super) struct Tenants {
    scene: Scene,
    world: Simulation,
    greedy: Vec<Gateway>,
    modest: Vec<Gateway>,
    /// The bytes of the flood's acknowledged writes. Nothing is deleted while they are counted.
    flooded_bytes: AtomicU64,
}

impl Tenants {
    /// Adds the users before the faults begin. A failure is reported.
    pub(super) async fn add(scene: &Scene, world: &Simulation) -> Option<Tenants> {
        let result = Tenants::try_add(scene, world).await;
        result.inspect_err(|error| scene.findings.report(USERS, format!("{error:#}"))).ok()
    }

    async fn try_add(scene: &Scene, world: &Simulation) -> anyhow::Result<Tenants> {
        // The lower limit stops the watches by itself. With the higher one, only the reserve protects the other tenant.
        let watches = [8, 64][scene.below(2)];
        let greedy =
            json!({"storage_bytes": QUOTA_BYTES, "requests_per_second": 100, "watches": watches});
        let modest =
            json!({"storage_bytes": QUOTA_BYTES, "requests_per_second": 500, "watches": 4});
        let tenants = Tenants {
            scene: scene.clone(),
            world: world.clone(),
            greedy: add_user(scene, "greedy", greedy).await?,
            modest: add_user(scene, "modest", modest).await?,
            flooded_bytes: AtomicU64::new(0),
        };

        // Every gateway then has a measurement that the flood makes outdated.
        let deadline = Instant::now() + TIMEOUT;
        for gateway in &tenants.greedy {
            while let Err(error) = body_of(&tenants.update(gateway, LEADER).await) {
                retry(deadline, error).await?;
            }
        }
        Ok(tenants)
    }

    /// Works until the faults end, then frees the greedy tenant, and opens the cluster for the other checks.
    pub(super) async fn run(self) {
        let mut clients = Vec::new();
        for gateway in &self.greedy {
            for _ in 0..FLOODERS {
                clients.push(self.flood(gateway).boxed());
            }
            clients.push(self.keep_leader(gateway).boxed());
            clients.push(self.keep_counting(gateway).boxed());
        }
        for _ in 0..WATCHERS {
            clients.push(self.keep_watching(&self.greedy[0]).boxed());
        }
        for gateway in &self.modest {
            clients.push(self.work_modestly(gateway).boxed());
        }
        join_all(clients).await;

        self.scene.until(Stage::Healed).await;
        if let Err(error) = self.leave_quota().await {
            self.scene.findings.report(FREED, format!("{error:#}"));
        }
        if let Err(error) = remove_users(&self.scene).await {
            self.scene.findings.report(USERS, format!("{error:#}"));
        }
    }

    async fn flood(&self, gateway: &Gateway) {
        while self.scene.is_working() {
            let status = self.fill(gateway).await;
            sleep(if status == Some(StatusCode::OK) { PAUSE } else { RETRY }).await;
        }
    }

    /// Writes a new key, and checks the bound. The acknowledged writes need no read, which faults may prevent.
    async fn fill(&self, gateway: &Gateway) -> Option<StatusCode> {
        let status = status_of(&self.create(gateway).await);
        if status != Some(StatusCode::OK) {
            return status;
        }

        let flooded = self.flooded_bytes.fetch_add(FLOOD_BYTES, Ordering::Relaxed) + FLOOD_BYTES;
        self.check_bound(flooded);
        status
    }

    async fn keep_counting(&self, gateway: &Gateway) {
        while self.scene.is_working() {
            let _ = self.count(gateway).await;
            sleep(RETRY).await;
        }
    }

    /// Checks the bound on all stored keys of the flood, including those whose writes have timed out.
    async fn count(&self, gateway: &Gateway) -> anyhow::Result<()> {
        let path = format!("/v1/keys?prefix={FLOOD_PREFIX}&count=true");
        let body = body_of(&send(gateway, Method::GET, &path).await)?;
        let stored: KeyCount = serde_json::from_slice(&body)?;
        self.check_bound(stored.count * FLOOD_BYTES);
        Ok(())
    }

    fn check_bound(&self, flooded: u64) {
        let shares = self.world.faults().marks().get(NEW_SHARE).copied().unwrap_or(0);
        let bound = QUOTA_BYTES + shares * (SHARE_BYTES + FLOOD_BYTES);
        if flooded > bound {
            let seen = format!("{flooded} bytes are stored, but {shares} shares allow {bound}");
            self.scene.findings.report(BOUND, seen);
        }
    }

    async fn keep_leader(&self, gateway: &Gateway) {
        while self.scene.is_working() {
            let updated = self.update(gateway, LEADER).await;
            self.forbid(UPDATES, "an update", &updated, StatusCode::PAYLOAD_TOO_LARGE);

            // The key does not exist, so that the tenant stays full.
            let deleted = send(gateway, Method::DELETE, "/v1/keys/greedy/absent").await;
            self.forbid(UPDATES, "a deletion", &deleted, StatusCode::PAYLOAD_TOO_LARGE);
            sleep(5 * PAUSE).await;
        }
    }

    async fn keep_watching(&self, gateway: &Gateway) {
        while self.scene.is_working() {
            let path = "/v1/keys/greedy/absent/watch?wait=4000ms&absent=true";
            let status = status_of(&send(gateway, Method::GET, path).await);
            if status == Some(StatusCode::TOO_MANY_REQUESTS) {
                self.scene.runtime.mark("tenants.refused");
            }
            sleep(if status == Some(StatusCode::OK) { PAUSE } else { RETRY }).await;
        }
    }

    /// Sends one request at a time: mostly writes, and watches that fire at once.
    async fn work_modestly(&self, gateway: &Gateway) {
        while self.scene.is_working() {
            let (request, reply) = if self.scene.below(4) == 0 {
                let path = "/v1/keys/modest/key/watch?wait=100ms&absent=true";
                ("a watch", send(gateway, Method::GET, path).await)
            } else {
                ("a write", self.update(gateway, "modest/key").await)
            };
            for refusal in [StatusCode::PAYLOAD_TOO_LARGE, StatusCode::TOO_MANY_REQUESTS] {
                self.forbid(FAIRNESS, request, &reply, refusal);
            }
            sleep(if status_of(&reply) == Some(StatusCode::OK) { PAUSE } else { RETRY }).await;
        }
    }

    /// Makes every gateway find the greedy tenant full, and then accept a new key after a deletion.
    async fn leave_quota(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + 2 * TIMEOUT;
        for gateway in &self.greedy {
            while self.fill(gateway).await != Some(StatusCode::PAYLOAD_TOO_LARGE) {
                ensure!(Instant::now() < deadline, "{} refuses no new key", gateway.address());
                sleep(RETRY).await;
            }
        }

        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.count(&self.greedy[0]).await {
            retry(deadline, error.context("counting the flood")).await?;
        }
        for gateway in &self.greedy {
            while let Err(error) = self.free_and_write(gateway).await {
                retry(deadline, error).await?;
            }
        }
        self.scene.runtime.mark("tenants.freed");
        Ok(())
    }

    /// Each attempt deletes again, because late writes of the flood may have filled the space.
    async fn free_and_write(&self, gateway: &Gateway) -> anyhow::Result<()> {
        let path = format!("/v1/keys?prefix={FLOOD_PREFIX}");
        let deleted = send(gateway, Method::DELETE, &path).await;
        self.forbid(UPDATES, "a deletion", &deleted, StatusCode::PAYLOAD_TOO_LARGE);
        body_of(&deleted).context("deleting the flood")?;

        body_of(&self.create(gateway).await).context("writing after the deletion")?;
        Ok(())
    }

    async fn create(&self, gateway: &Gateway) -> Reply {
        let path = format!("/v1/keys/{FLOOD_PREFIX}{:012}", self.scene.history.moment());
        gateway.request(Method::PUT, &path, Bytes::from_static(FLOOD_VALUE)).await
    }

    /// Writes a new value that always has the same length, and records that in the history.
    async fn update(&self, gateway: &Gateway, key: &str) -> Reply {
        let began = self.scene.history.moment();
        let value = Bytes::from(format!("{began:012}"));
        let reply = gateway.request(Method::PUT, &format!("/v1/keys/{key}"), value.clone()).await;
        self.scene.history.add_write(key, value, began, Fate::of(&reply));
        reply
    }

    /// Reports a violation of `check` if a request got this refusal.
    fn forbid(&self, check: &str, request: &str, reply: &Reply, refusal: StatusCode) {
        if let Ok(response) = reply
            && response.status() == refusal
        {
            let body = String::from_utf8_lossy(response.body());
            self.scene.findings.report(check, format!("{request} was refused: {body}"));
        }
    }
}

/// Adds a user with these limits and its own prefix, and returns its clients.
async fn add_user(scene: &Scene, name: &str, mut user: Value) -> anyhow::Result<Vec<Gateway>> {
    let grants = ["read", "write", "watch"]
        .map(|permission| json!({"permission": permission, "prefix": format!("{name}/")}));
    user["name"] = json!(name);
    user["grants"] = json!(grants);

    let deadline = Instant::now() + TIMEOUT;
    let added: Value = loop {
        let service = scene.any_gateway().through(&scene.peers);
        let reply = service.post("/v1/users", Bytes::from(user.to_string())).await;
        match body_of(&reply) {
            Ok(body) => break serde_json::from_slice(&body)?,
            Err(error) => retry(deadline, error).await?,
        }

        // The user may exist now, with a token that nobody knows.
        let _ = send(&service, Method::DELETE, &format!("/v1/users/{name}")).await;
    };

    let token = added["token"].as_str().context("the new user has no token")?;
    scene.gateways.iter().map(|(_, gateway)| gateway.with_token(token)).collect()
}

/// Removes the tenants, and opens the cluster for the final checks.
async fn remove_users(scene: &Scene) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    for path in ["/v1/users/greedy", "/v1/users/modest"] {
        loop {
            let service = scene.any_gateway().through(&scene.peers);
            let reply = send(&service, Method::DELETE, path).await;
            match body_of(&reply) {
                Err(error) if status_of(&reply) != Some(StatusCode::NOT_FOUND) => {
                    retry(deadline, error).await?;
                }
                _ => break,
            }
        }
    }

    loop {
        let service = scene.any_gateway().through(&scene.peers);
        let off = Bytes::from_static(br#"{"enabled": false}"#);
        match body_of(&service.request(Method::PUT, "/v1/authentication", off).await) {
            Ok(_) => return Ok(()),
            Err(error) => retry(deadline, error).await?,
        }
    }
}

async fn send(gateway: &Gateway, method: Method, path: &str) -> Reply {
    gateway.request(method, path, Bytes::new()).await
}

fn status_of(reply: &Reply) -> Option<StatusCode> {
    reply.as_ref().ok().map(Response::status)
}

/// Returns the body of a success.
fn body_of(reply: &Reply) -> anyhow::Result<Bytes> {
    let response = reply.as_ref().map_err(|error| anyhow::anyhow!("{error}"))?;
    ensure!(response.status().is_success(), "{}", String::from_utf8_lossy(response.body()));
    Ok(response.body().clone())
}

/// Pauses before the next attempt, or returns the error of the last one.
async fn retry(deadline: Instant, error: anyhow::Error) -> anyhow::Result<()> {
    if Instant::now() >= deadline {
        return Err(error);
    }
    sleep(RETRY).await;
    Ok(())
}
