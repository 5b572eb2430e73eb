//! Hashes and checks passwords, within limits that keep a flood of logins from harming anyone else.
//!
//! A check passes three gates in order:
//!
//! | gate | limit | protects |
//! |---|---|---|
//! | the attempts of an address at one user | one at a time; after a burst, one failure a second | the password, against guessing |
//! | the address | one hash at a time | the logins of other addresses |
//! | the workers | a quarter of the processors | all other requests |
//!
//! No limit applies to a user alone, because anyone could then lock that user out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_runtime::Runtime;
use plinth_service::Failure;
use plinth_system_config::PasswordHash;
use plinth_types::UserName;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

/// etcd's default, which takes 50 to 100 ms.
const COST: u32 = 10;
/// A simulation hashes on its only thread, where the cost would buy nothing.
const SIMULATED_COST: u32 = 4;
/// The time by which each failure delays later attempts.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay that is forgiven, so that a few mistakes cost nothing.
const FAILURE_BURST: Duration = Duration::from_secs(5);
/// The most requests of one address that may wait.
const WAITING_PER_ADDRESS: usize = 1_024;
/// The most of those that may name the same user. A client with an outdated password leaves room for its neighbours.
const WAITING_PER_USER: usize = WAITING_PER_ADDRESS / 2;
/// The size at which a table forgets the entries for which no request waits.
const REMEMBERED: usize = 16_384;

/// The logins of one address as one user.
#[derive(Default)]
struct Attempts {
    /// The time by which the failures so far would have happened at the permitted rate.
    due: Option<Instant>,
    /// A digest of the last right password and its hash. Go's client logs in again for every stream, and this spares it
    /// the slow hash. The digest is not shared between addresses, or a guesser with many of them could bypass the workers.
    accepted: Option<[u8; 32]>,
}

/// A queue for each key. Every waiting request holds a reference to its queue, so the references count the requests.
struct Queues<K, V>(parking_lot::Mutex<BTreeMap<K, Arc<Mutex<V>>>>);

impl<K: Ord, V: Default> Queues<K, V> {
    fn new() -> Queues<K, V> {
        Queues(parking_lot::Mutex::new(BTreeMap::new()))
    }

    fn join(&self, key: K, max_waiting: usize) -> Result<Arc<Mutex<V>>, Failure> {
        let mut queues = self.0.lock();
        if queues.len() >= REMEMBERED {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }

        let queue = queues.entry(key).or_default();
        if Arc::strong_count(queue) > max_waiting {
            let detail =
                "too many logins from this address are waiting; check the client's password";
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        }
        Ok(Arc::clone(queue))
    }
}

/// A gateway's capacity for hashing passwords.
pub struct Passwords {
    runtime: Runtime,
    workers: Arc<Semaphore>,
    addresses: Queues<IpAddr, ()>,
    attempts: Queues<(IpAddr, UserName), Attempts>,
}

impl Passwords {
    pub(super) fn new(runtime: Runtime) -> Passwords {
        let processors = match runtime.is_real() {
            true => std::thread::available_parallelism().map_or(1, usize::from),
            false => 1,
        };
        let workers = Arc::new(Semaphore::new(processors.div_ceil(4)));
        Passwords { runtime, workers, addresses: Queues::new(), attempts: Queues::new() }
    }

    /// Hashes a new password. bcrypt ignores everything after 72 bytes.
    ///
    /// # Errors
    /// `overloaded` if too many requests of the address are waiting.
    pub async fn hash(&self, from: IpAddr, password: String) -> Result<PasswordHash, Failure> {
        let address = self.addresses.join(from, WAITING_PER_ADDRESS)?;
        let (cost, salt) = (self.cost(), self.runtime.random_u128().to_be_bytes());

        let parts =
            self.work(&address, move || bcrypt::hash_with_salt(password, cost, salt).ok()).await;
        // etcd writes this version, and hashes travel to it in snapshots.
        let hash = parts.and_then(|it| it.format_for_version(bcrypt::Version::TwoA).parse().ok());
        hash.ok_or_else(|| Failure::new(ErrorCode::Internal, "cannot hash the password"))
    }

    /// Returns `current` if it is a hash of this password, and otherwise a new hash. Only for callers who may set the
    /// password, because failures are not limited.
    ///
    /// # Errors
    /// `overloaded` if too many requests of the address are waiting.
    pub async fn replace(
        &self,
        from: IpAddr,
        current: Option<PasswordHash>,
        password: String,
    ) -> Result<PasswordHash, Failure> {
        if let Some(current) = current {
            let address = self.addresses.join(from, WAITING_PER_ADDRESS)?;
            let candidate = password.clone();
            let hash = current.clone();
            let verify = move || bcrypt::verify(candidate, hash.as_str()).unwrap_or(false);
            if self.work(&address, verify).await {
                return Ok(current);
            }
        }
        self.hash(from, password).await
    }

    /// Returns true if a password has this hash.
    ///
    /// # Errors
    /// `overloaded` if too many requests of the address are waiting.
    pub(super) async fn check(
        &self,
        from: IpAddr,
        user: &UserName,
        hash: &PasswordHash,
        password: String,
    ) -> Result<bool, Failure> {
        let address = self.addresses.join(from, WAITING_PER_ADDRESS)?;
        let queue = self.attempts.join((from, user.clone()), WAITING_PER_USER)?;
        let mut attempts = queue.lock().await;

        let ahead = attempts.due.map_or(Duration::ZERO, |due| due.duration_since(Instant::now()));
        if ahead > FAILURE_BURST {
            sleep(ahead - FAILURE_BURST).await;
        }

        // The attempt counts as a failure until it has succeeded. Otherwise a guesser could leave as soon as the lack of a
        // quick response shows that the guess is not the remembered password.
        let before = attempts.due;
        let now = Instant::now();
        attempts.due = Some(before.map_or(now, |due| due.max(now)) + FAILURE_INTERVAL);

        let digest: [u8; 32] =
            Sha256::new().chain_update(hash.as_str()).chain_update(&password).finalize().into();
        if attempts.accepted != Some(digest) {
            let hash = hash.clone();
            let verify = move || bcrypt::verify(password, hash.as_str()).unwrap_or(false);
            if !self.work(&address, verify).await {
                return Ok(false);
            }
        }
        *attempts = Attempts { due: before, accepted: Some(digest) };
        Ok(true)
    }

    /// Treats a login for a name without a password like a wrong password, so that its duration does not show which users
    /// exist.
    ///
    /// # Errors
    /// `overloaded` if too many requests of the address are waiting.
    pub(super) async fn refuse(
        &self,
        from: IpAddr,
        user: &UserName,
        password: String,
    ) -> Result<(), Failure> {
        // The salt and the digest are all zeros.
        let decoy: PasswordHash = format!("$2a${:02}${}", self.cost(), ".".repeat(53))
            .parse()
            .map_err(|_| Failure::new(ErrorCode::Internal, "cannot check the password"))?;
        self.check(from, user, &decoy, password).await.map(drop)
    }

    fn cost(&self) -> u32 {
        if self.runtime.is_real() { COST } else { SIMULATED_COST }
    }

    /// Runs a hash on another thread, once it is the address's turn and a worker is free.
    async fn work<T: Send + 'static>(
        &self,
        address: &Mutex<()>,
        hash: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let _turn = address.lock().await;
        let worker = Arc::clone(&self.workers).acquire_owned().await;

        // The thread holds the permit, because it continues if the caller leaves.
        let work = move || {
            let _worker = worker;
            hash()
        };
        self.runtime.unblock(work).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 1));
    const THERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));
    /// What etcd 3.5.16 with `--bcrypt-cost=4` stored for the password `secret`.
    const FROM_ETCD: &str = "$2a$04$bcI06wvhJuYJiTuKvG.7cu6vxfdQnd9NKeT8cW4B/4sFyxEGEW5Nq";

    async fn check(passwords: &Passwords, from: IpAddr, password: &str) -> Result<bool, Failure> {
        let (user, hash): (UserName, PasswordHash) =
            ("ann".parse().unwrap(), FROM_ETCD.parse().unwrap());
        passwords.check(from, &user, &hash, password.to_owned()).await
    }

    #[tokio::test]
    async fn a_remembered_password_does_not_outlast_its_hash() {
        let passwords = Passwords::new(Runtime::real());
        assert!(check(&passwords, HERE, "secret").await.unwrap());

        let (user, hash) =
            ("ann".parse().unwrap(), passwords.hash(HERE, "new".to_owned()).await.unwrap());
        assert!(hash.as_str().starts_with("$2a$10$"));
        assert!(!passwords.check(HERE, &user, &hash, "secret".to_owned()).await.unwrap());
        assert!(passwords.check(HERE, &user, &hash, "new".to_owned()).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn failures_slow_down_only_their_own_address() {
        let (passwords, began) = (Passwords::new(Runtime::real()), Instant::now());
        for _ in 0..16 {
            assert!(!check(&passwords, HERE, "guess").await.unwrap());
        }
        assert_eq!(began.elapsed().as_secs(), 10);

        for _ in 0..16 {
            assert!(check(&passwords, THERE, "secret").await.unwrap());
        }
        assert_eq!(began.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_guess_counts_and_a_known_password_needs_no_worker() {
        let (passwords, began) = (Passwords::new(Runtime::real()), Instant::now());
        assert!(check(&passwords, HERE, "secret").await.unwrap());
        let all = u32::try_from(passwords.workers.available_permits()).unwrap();
        let _busy = passwords.workers.acquire_many(all).await.unwrap();

        for _ in 0..6 {
            assert!(check(&passwords, HERE, "guess").now_or_never().is_none());
        }
        assert!(check(&passwords, HERE, "secret").await.unwrap());
        assert_eq!(began.elapsed().as_secs(), 1);
    }

    #[test]
    fn a_full_queue_refuses_and_a_full_table_keeps_the_queues_in_use() {
        let queues = Queues::<usize, ()>::new();
        let waiting = [queues.join(0, 2).unwrap(), queues.join(0, 2).unwrap()];
        for key in 1..=REMEMBERED {
            queues.join(key, 2).unwrap();
        }
        assert_eq!(queues.0.lock().len(), 2);
        assert_eq!(queues.join(0, 2).unwrap_err().0.code, ErrorCode::Overloaded);

        drop(waiting);
        queues.join(0, 2).unwrap();
    }
}
