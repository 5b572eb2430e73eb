//! Keeps the keys of identity providers current, and authenticates their tokens.
//!
//! Each gateway fetches key sets for itself and holds them in memory, so keys rotate even while the configuration can't
//! be changed. A set is fetched periodically, which retires old keys, and when a token matches no known key, which lets a
//! provider sign with a new key as soon as it has published it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{RwLock, RwLockReadGuard};
use plinth_api::ErrorCode;
use plinth_api::issuers::KeyReport;
use plinth_jwt::{IssuerKeys, KeyError, KeyRing, KeySet, TokenError, TokenUser};
use plinth_runtime::Scope;
use plinth_service::Failure;
use plinth_system_config::{JwksSource, Stamp};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::known_config::KnownConfig;

/// Downloads the document at a JWKS URL, or returns why that failed.
pub type DownloadJwks = fn(JwksSource) -> BoxFuture<'static, Result<Vec<u8>, String>>;

/// The longest time for which a key stays valid after its provider has withdrawn it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Bounds the load that callers with invalid tokens can put on a provider.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// Requests that may wait for one issuer's next fetch. Further ones are answered from the current keys.
const MAX_WAITERS: usize = 1_024;

/// Wakes a waiting request when dropped.
type Waiter = oneshot::Sender<()>;

#[derive(Default)]
struct State {
    /// The configuration that `ring` and `fetchers` reflect.
    stamp: Option<Stamp>,
    ring: KeyRing,
    /// By issuer. Dropping a sender stops its task.
    fetchers: BTreeMap<String, (JwksSource, mpsc::Sender<Waiter>)>,
}

/// Authenticates signed tokens (JWT). Clones share the keys.
#[derive(Clone)]
pub struct SignedTokens {
    state: Arc<RwLock<State>>,
    config: KnownConfig,
    scope: Scope,
    download: DownloadJwks,
}

impl SignedTokens {
    /// Starts following the configuration, so that keys are fetched before the first token arrives.
    pub(crate) fn start(
        scope: &Scope,
        config: KnownConfig,
        download: DownloadJwks,
    ) -> SignedTokens {
        let mut changes = config.changes();
        let tokens = SignedTokens { state: Arc::default(), config, scope: scope.clone(), download };
        let follower = tokens.clone();
        scope.spawn("issuers", async move {
            loop {
                follower.configure();
                changes.next().await;
            }
        });
        tokens
    }

    /// Returns the user that the token names.
    pub(crate) fn authenticate(
        &self,
        token: &[u8],
        now_unix_ms: u64,
    ) -> Result<TokenUser, Failure> {
        self.current().ring.authenticate(token, now_unix_ms).map_err(|error| {
            let code = match error {
                TokenError::KeysUnavailable { .. } => ErrorCode::NotReady,
                TokenError::Invalid(_)
                | TokenError::UnknownKey { .. }
                | TokenError::UnusableKey { .. } => ErrorCode::Unauthenticated,
            };
            Failure::new(code, error.to_string())
        })
    }

    /// If fresh keys might make a refused token valid, requests them and returns a future that waits for the fetch.
    pub(crate) fn refresh_for(
        &self,
        token: &[u8],
        now_unix_ms: u64,
    ) -> Option<BoxFuture<'static, ()>> {
        let state = self.current();
        let issuer = match state.ring.authenticate(token, now_unix_ms) {
            // A fetch has ended since the refusal.
            Ok(_) => return Some(std::future::ready(()).boxed()),
            Err(TokenError::Invalid(_)) => return None,
            Err(
                TokenError::UnknownKey { issuer, .. }
                | TokenError::UnusableKey { issuer, .. }
                | TokenError::KeysUnavailable { issuer },
            ) => issuer,
        };
        let (waiter, fetched) = oneshot::channel();
        state.fetchers.get(&issuer)?.1.try_send(waiter).ok()?;
        Some(fetched.map(drop).boxed())
    }

    /// Downloads and parses a key set without using it.
    pub async fn fetch(&self, source: &JwksSource) -> Result<KeySet, String> {
        timeout(FETCH_TIMEOUT, (self.download)(source.clone()))
            .await
            .unwrap_or_else(|_| Err(format!("no response within {FETCH_TIMEOUT:?}")))
            .and_then(|body| KeySet::from_jwks(&body))
            .map_err(|error| format!("fetching {} failed: {error}", source.url))
    }

    /// Lists the used and refused keys of every issuer.
    pub fn reports(&self) -> BTreeMap<String, KeyReport> {
        let report = |keys: &IssuerKeys| KeyReport {
            fetch_error: keys.fetch_error.clone(),
            ..key_report(&keys.configured, keys.fetched.as_ref())
        };
        let state = self.current();
        state.ring.issuers().iter().map(|(name, keys)| (name.clone(), report(keys))).collect()
    }

    /// Returns the conditions that need an operator, for the cluster's status.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (name, keys) in self.current().ring.issuers() {
            // Earlier releases stored private JWKs.
            let stored =
                keys.configured.refused.iter().filter(|key| key.reason == KeyError::Private);
            let fetched = keys.fetched.as_ref().and_then(|set| set.check().err());
            let all =
                stored.map(ToString::to_string).chain(fetched).chain(keys.fetch_error.clone());
            problems.extend(all.map(|problem| format!("issuer {name}: {problem}")));
        }
        problems
    }

    /// Returns the state for the newest configuration. A watch may notice a change before the follower task does, and
    /// must not be checked against the old issuers.
    fn current(&self) -> RwLockReadGuard<'_, State> {
        let read = || self.state.read();
        let stamp = self.config.peek().map(|it| it.live.recorded.config.stamp());
        if read().stamp != stamp {
            self.configure();
        }
        read()
    }

    fn configure(&self) {
        // Read the topology under the lock, so that concurrent callers can't apply an older one last.
        let mut state = self.state.write();
        let Some(topology) = self.config.peek() else { return };
        let config = &topology.live.recorded.config;
        state.stamp = Some(config.stamp());
        state.ring.configure(&config.issuers);
        let mut previous = std::mem::take(&mut state.fetchers);
        for (name, issuer) in &config.issuers {
            let Some(source) = &issuer.jwks else { continue };
            let running = previous.remove(name).filter(|(fetched_from, _)| fetched_from == source);
            let fetcher = running.unwrap_or_else(|| {
                let (sender, waiters) = mpsc::channel(MAX_WAITERS);
                self.scope.spawn(
                    "jwks",
                    self.clone().keep_fetching(name.clone(), source.clone(), waiters),
                );
                (source.clone(), sender)
            });
            state.fetchers.insert(name.clone(), fetcher);
        }
    }

    async fn keep_fetching(
        self,
        issuer: String,
        source: JwksSource,
        mut queue: mpsc::Receiver<Waiter>,
    ) {
        let (mut waiters, mut last_error) = (Vec::new(), None);
        while !queue.is_closed() {
            // Requests that arrive during this fetch wait for the next: this one may have missed their key.
            waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            let started = Instant::now();
            let result = self.fetch(&source).await;
            let error = result.as_ref().err().cloned();
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(
                    target: crate::LOG_TARGET,
                    issuer,
                    error,
                    "keeping the issuer's previous keys"
                );
            }
            self.state.write().ring.record_fetch(&issuer, &source, result);
            waiters.clear();

            let pause = if error.is_some() { RETRY_INTERVAL } else { REFRESH_INTERVAL };
            last_error = error;
            waiters.extend(timeout(pause, queue.recv()).await.ok().flatten());
            sleep_until(started + MIN_FETCH_INTERVAL).await;
        }
    }
}

/// Lists the used and refused keys of one issuer.
pub fn key_report(configured: &KeySet, fetched: Option<&KeySet>) -> KeyReport {
    let sets = || std::iter::once(configured).chain(fetched);
    KeyReport {
        used: sets().flat_map(|set| &set.usable).map(|key| key.name.clone()).collect(),
        refused: sets().flat_map(|set| &set.refused).map(ToString::to_string).collect(),
        fetch_error: None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::watch;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fetches_are_periodic_shared_and_spaced() {
        static FETCHES: AtomicUsize = AtomicUsize::new(0);
        let fetches = || FETCHES.load(Ordering::Relaxed);
        let (scope, _guard) = Scope::new();
        let tokens = SignedTokens::start(&scope, KnownConfig::new(watch::channel(None).1), |_| {
            FETCHES.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok(br#"{"keys": []}"#.to_vec())).boxed()
        });
        let (sender, queue) = mpsc::channel(MAX_WAITERS);
        let source = JwksSource { url: String::new(), ca: None };
        scope.spawn("jwks", tokens.keep_fetching(String::new(), source, queue));
        let started = Instant::now();
        sleep(REFRESH_INTERVAL + Duration::from_millis(100)).await;
        assert_eq!(fetches(), 2);

        let (waiters, woken): (Vec<_>, Vec<_>) = (0..100).map(|_| oneshot::channel()).unzip();
        waiters.into_iter().for_each(|waiter| sender.try_send(waiter).unwrap());
        futures::future::join_all(woken).await;
        assert_eq!(fetches(), 3);
        assert!(started.elapsed() >= REFRESH_INTERVAL + MIN_FETCH_INTERVAL);

        drop(sender);
        sleep(REFRESH_INTERVAL * 2).await;
        assert_eq!(fetches(), 3);
    }
}
