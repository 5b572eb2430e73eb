//! The parties that share a gateway, and each user's limits and load (ADR 50).
//!
//! A *tenant* is a user, with all its connections to both APIs. A caller who is no user is a tenant for each connection,
//! and has no limits of its own. `plinth_data::pool` and `plinth_data::write_queue` divide the gateway's resources among tenants.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard, RwLock};
use plinth_api::ErrorCode;
use plinth_runtime::Runtime;
use plinth_service::{Failure, KnownUser};
use plinth_system_config::User;
use plinth_types::UserName;
use tokio::time::{Instant, sleep};

use super::known_config::KnownConfig;
use super::rate::{Exceeded, Purpose, RateLimits, Rates};

/// The requests of one tenant that may wait for its rate limits, or for a slot. A Kubernetes API server sends 600 at a time.
/// About 1,000 unread bodies would close an HTTP/2 connection.
pub const MAX_WAITING: usize = 800;
/// The delay of a refusal by a rate limit. Immediate refusals would invite thousands of retries a second.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// One user's load on this gateway. The first four fields count from the gateway's start.
#[derive(Clone, Copy, Debug, Default)]
pub struct UserLoad {
    /// The requests, including refused ones.
    pub requests: u64,
    /// The bytes of requests and responses.
    pub bytes: u64,
    /// The sum of the finished waits for the user's limits and for its share of the gateway.
    pub waited_ms: u64,
    /// The requests and watches that were refused for either reason.
    pub refusals: u64,
    /// The requests that are waiting now.
    pub waiting: u64,
    /// The watches that are open now.
    pub watches: u64,
}

/// A hash of a user's name or of a connection's address. Two tenants with the same one would only share their shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantId(u64);

impl TenantId {
    /// The id for work that is charged to nobody.
    pub const NONE: TenantId = TenantId(0);

    fn of(identity: &impl Hash) -> TenantId {
        let mut hasher = DefaultHasher::new();
        identity.hash(&mut hasher);
        TenantId(hasher.finish().max(1))
    }
}

/// The party on whose account a request runs. Cloning it does not allocate.
#[derive(Clone, Debug)]
pub struct Tenant {
    id: TenantId,
    /// Only users have this.
    account: Option<Arc<Account>>,
}

#[derive(Debug)]
struct Account {
    name: UserName,
    usage: Mutex<AccountUsage>,
}

#[derive(Debug)]
struct AccountUsage {
    rates: Rates,
    watch_limit: Option<u32>,
    load: UserLoad,
    /// The exact sum behind [`UserLoad::waited_ms`].
    waited: Duration,
}

impl Account {
    fn usage(&self) -> MutexGuard<'_, AccountUsage> {
        self.usage.lock()
    }

    /// Counts a request, and returns how long it must wait.
    fn reserve(&self, purpose: Purpose, timeout: Duration) -> Result<Duration, Exceeded> {
        let mut usage = self.usage();
        usage.load.requests += 1;
        if usage.rates.limits() == RateLimits::default() {
            return Ok(Duration::ZERO);
        }

        let is_crowded = purpose != Purpose::Renewal && usage.load.waiting >= MAX_WAITING as u64;
        let timeout = if is_crowded { Duration::ZERO } else { timeout };
        let result = usage.rates.reserve(Instant::now(), purpose, timeout);
        usage.load.refusals += u64::from(result.is_err());
        result
    }

    /// Counts bytes, and returns true if the user has a limit on them.
    fn charge(&self, bytes: usize) -> bool {
        let mut usage = self.usage();
        usage.load.bytes += bytes as u64;
        let is_limited = usage.rates.limits().bytes_per_second.is_some();
        if is_limited {
            usage.rates.charge(Instant::now(), bytes);
        }
        is_limited
    }

    fn debt(&self) -> Duration {
        self.usage().rates.debt(Instant::now())
    }

    fn add_wait(&self, time: Duration) {
        let mut usage = self.usage();
        usage.waited += time;
        usage.load.waited_ms = u64::try_from(usage.waited.as_millis()).unwrap_or(u64::MAX);
    }

    fn refusal(&self, limit: u64, unit: &str) -> Failure {
        let detail = format!("{} is limited to {limit} {unit} at this gateway", self.name);
        Failure::new(ErrorCode::Overloaded, detail)
    }
}

impl Tenant {
    /// Stands for work that belongs to no caller. It leaves no part of a resource to others.
    pub const NONE: Tenant = Tenant { id: TenantId::NONE, account: None };

    /// Returns the tenant of one connection, which has no limits of its own.
    pub fn connection(client: SocketAddr) -> Tenant {
        Tenant { id: TenantId::of(&client), account: None }
    }

    /// Returns a new tenant for a user, without any load or limits yet.
    pub fn user(name: &UserName) -> Tenant {
        let usage = AccountUsage {
            rates: Rates::new(RateLimits::default(), Instant::now()),
            watch_limit: None,
            load: UserLoad::default(),
            waited: Duration::ZERO,
        };
        let account = Account { name: name.clone(), usage: Mutex::new(usage) };
        Tenant { id: TenantId::of(name), account: Some(Arc::new(account)) }
    }

    /// Takes the limits of the user's latest request. A change of the rates forgives the traffic so far.
    fn set_limits(&self, user: &User) {
        let Some(account) = &self.account else { return };
        let limits = RateLimits {
            requests_per_second: user.requests_per_second,
            bytes_per_second: user.bytes_per_second,
        };

        let mut usage = account.usage();
        usage.watch_limit = user.watches;
        if usage.rates.limits() != limits {
            usage.rates = Rates::new(limits, Instant::now());
        }
    }

    fn load(&self) -> UserLoad {
        self.account.as_ref().map_or_else(UserLoad::default, |account| account.usage().load)
    }

    /// Returns the id by which shared resources tell this tenant from others.
    pub fn id(&self) -> TenantId {
        self.id
    }

    /// Returns true if the tenant is a user, rather than a connection.
    pub fn is_user(&self) -> bool {
        self.account.is_some()
    }

    /// Counts a request, and waits until the user's rate limits allow it. Call it before taking any shared resource.
    ///
    /// # Errors
    /// `overloaded` if the wait would exceed `timeout`, or if too many of the user's requests are waiting.
    pub async fn pace(&self, purpose: Purpose, timeout: Duration) -> Result<(), Failure> {
        let Some(account) = &self.account else { return Ok(()) };
        let turn = account.reserve(purpose, timeout);

        let pause = match turn {
            Ok(wait) => wait,
            Err(_) if self.load().waiting >= MAX_WAITING as u64 => Duration::ZERO,
            Err(_) => REFUSAL_PAUSE.min(timeout),
        };
        if !pause.is_zero() {
            let _waiting = self.begin_wait();
            // Boxed to keep the future of every request small.
            Box::pin(sleep(pause)).await;
        }

        match turn {
            Ok(_) => Ok(()),
            Err(Exceeded::Requests(rate)) => {
                Err(account.refusal(u64::from(rate), "requests per second"))
            }
            Err(Exceeded::Bytes(rate)) => Err(account.refusal(rate, "bytes per second")),
        }
    }

    /// Charges a request that was counted as a renewal to the ordinary limits too. Returns false,
    /// and charges nothing, if that would mean waiting.
    pub fn try_pace(&self) -> bool {
        let Some(account) = &self.account else { return true };
        account.usage().rates.reserve(Instant::now(), Purpose::Ordinary, Duration::ZERO).is_ok()
    }

    /// Returns true if the user has a limit on its bytes per second.
    pub fn has_byte_limit(&self) -> bool {
        let Some(account) = &self.account else { return false };
        account.usage().rates.limits().bytes_per_second.is_some()
    }

    /// Counts the bytes of a request or response.
    pub fn charge(&self, bytes: usize) {
        if let Some(account) = &self.account {
            account.charge(bytes);
        }
    }

    /// Counts the bytes of a stream, and produces its messages no faster than the user's limit allows.
    pub fn meter<E: Send + 'static>(
        &self,
        mut messages: BoxStream<'static, Result<Bytes, E>>,
    ) -> BoxStream<'static, Result<Bytes, E>> {
        let Some(account) = self.account.clone() else { return messages };

        Box::pin(async_stream::stream! {
            while let Some(message) = messages.next().await {
                let is_limited = account.charge(message.as_ref().map_or(0, Bytes::len));
                yield message;

                // The pause precedes the next message, which would hold memory.
                let pause = if is_limited { account.debt() } else { Duration::ZERO };
                if !pause.is_zero() {
                    sleep(pause).await;
                    account.add_wait(pause);
                }
            }
        })
    }

    /// Counts a request as waiting, until the result is dropped.
    pub fn begin_wait(&self) -> Waiting<'_> {
        let account = self.account.as_deref();
        if let Some(account) = account {
            account.usage().load.waiting += 1;
        }
        Waiting { account, began: Instant::now() }
    }

    /// Records that a shared resource has refused a request.
    pub fn count_refusal(&self) {
        if let Some(account) = &self.account {
            account.usage().load.refusals += 1;
        }
    }

    /// Counts a watch as open, until the result is dropped.
    ///
    /// # Errors
    /// `overloaded` if the user has reached its limit of watches.
    pub fn open_watch(&self) -> Result<OpenWatch, Failure> {
        let Some(account) = &self.account else { return Ok(OpenWatch(None)) };
        let mut usage = account.usage();
        if let Some(limit) = usage.watch_limit.map(u64::from)
            && usage.load.watches >= limit
        {
            usage.load.refusals += 1;
            return Err(account.refusal(limit, "open watches"));
        }

        usage.load.watches += 1;
        Ok(OpenWatch(Some(Arc::clone(account))))
    }
}

/// A request that counts in [`UserLoad::waiting`].
pub struct Waiting<'a> {
    account: Option<&'a Account>,
    began: Instant,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(account) = self.account {
            account.usage().load.waiting -= 1;
            account.add_wait(self.began.elapsed());
        }
    }
}

/// A watch that counts in [`UserLoad::watches`].
pub struct OpenWatch(Option<Arc<Account>>);

impl Drop for OpenWatch {
    fn drop(&mut self) {
        if let Some(account) = &self.0 {
            account.usage().load.watches -= 1;
        }
    }
}

/// Finds the tenant of each request.
pub struct Tenants {
    runtime: Runtime,
    config: KnownConfig,
    /// The users that have sent a request.
    users: RwLock<BTreeMap<UserName, Tenant>>,
}

impl Tenants {
    pub(crate) fn new(runtime: Runtime, config: KnownConfig) -> Tenants {
        Tenants { runtime, config, users: RwLock::default() }
    }

    /// Returns the tenant of a request from `client`. `user` must have just been authenticated.
    pub fn of(&self, user: Option<&KnownUser>, client: Option<SocketAddr>) -> Tenant {
        if self.runtime.fault("gateway.one_tenant") {
            return Tenant::NONE;
        }
        let Some(known) = user else { return client.map_or(Tenant::NONE, Tenant::connection) };

        let found = self.users.read().get(&known.name).cloned();
        let tenant = found.unwrap_or_else(|| self.add(&known.name));
        tenant.set_limits(&known.user);
        tenant
    }

    /// Returns the load of every current user that has sent a request.
    pub fn loads(&self) -> BTreeMap<UserName, UserLoad> {
        self.forget_removed();
        let users = self.users.read();
        users.iter().map(|(name, tenant)| (name.clone(), tenant.load())).collect()
    }

    fn add(&self, name: &UserName) -> Tenant {
        self.forget_removed();
        let mut users = self.users.write();
        users.entry(name.clone()).or_insert_with(|| Tenant::user(name)).clone()
    }

    fn forget_removed(&self) {
        // The configuration is read under the lock, so it is no older than any user in the map.
        let mut users = self.users.write();
        if let Some(topology) = self.config.peek() {
            users.retain(|name, _| topology.live.recorded.config.users.contains_key(name));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use futures::stream;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);

    fn limited(user: &User) -> Tenant {
        let tenant = Tenant::user(&"a".parse().unwrap());
        tenant.set_limits(user);
        tenant
    }

    #[tokio::test(start_paused = true)]
    async fn the_excess_waits_in_a_bounded_queue_and_shows_in_the_load() {
        let tenant = limited(&User { requests_per_second: Some(1_000), ..User::default() });
        let results = join_all((0..3_000).map(|_| tenant.pace(Purpose::Ordinary, TIMEOUT))).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1_000 + MAX_WAITING);

        let load = tenant.load();
        assert_eq!((load.requests, load.refusals, load.waiting), (3_000, 1_200, 0));
        assert!(load.waited_ms >= 800 * 400, "{load:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_keeps_to_the_limit_of_bytes() {
        let tenant = limited(&User { bytes_per_second: Some(10_000), ..User::default() });
        let messages = stream::iter(vec![Ok::<Bytes, ()>(vec![0; 10_000].into()); 6]);

        let began = Instant::now();
        assert_eq!(tenant.meter(messages.boxed()).count().await, 6);
        assert_eq!((began.elapsed().as_secs(), tenant.load().bytes), (5, 60_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_of_small_messages_leaves_room_for_requests() {
        let tenant = limited(&User { bytes_per_second: Some(10_000), ..User::default() });
        let messages = stream::iter(vec![Ok::<Bytes, ()>(vec![0; 100].into()); 2_000]);
        let request = async {
            sleep(Duration::from_secs(10)).await;
            tenant.pace(Purpose::Ordinary, TIMEOUT).await
        };

        let (sent, result) = tokio::join!(tenant.meter(messages.boxed()).count(), request);
        assert_eq!(sent, 2_000);
        assert!(result.is_ok());
    }

    #[test]
    fn a_closed_watch_makes_room_for_another() {
        let tenant = limited(&User { watches: Some(1), ..User::default() });
        let first = tenant.open_watch().unwrap();
        assert!(tenant.open_watch().is_err());

        drop(first);
        let _second = tenant.open_watch().unwrap();
        assert_eq!((tenant.load().watches, tenant.load().refusals), (1, 1));
    }
}
