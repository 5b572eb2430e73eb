//! Acquires and releases a lock in the cluster.
//!
//! The recipe is that of the Python client, so the two exclude each other. A lock is a key that is created only if it is
//! absent, and attached to its holder's lease. Its value is random, so a former holder cannot release it. The fencing
//! token is the version of the commit that created the key: that commit has read the previous deletion, so tokens increase.

use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Clearing, KeyAnswer, Setting, TransactionRequest};
use plinth_api::leases::{LeaseAnswer, Ttl};
use plinth_runtime::Runtime;
use plinth_types::{Key, Value, Version};
use tokio::time::Instant;

use crate::cli::AskArgs;
use crate::client::escapes::escape;
use crate::client::keys::{path_of, watch_path_of};
use crate::client::transaction::commit;
use crate::client::{conditions, lease};
use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, insist};
use crate::output::{FAILURE, redraw};

/// How long a gateway may take to respond before the next one is preferred.
const PROBE: Duration = Duration::from_secs(2);
const LONG_POLL: Duration = Duration::from_secs(4);
/// The polling interval of a user without the watch grant, and the longest pause after a lost race.
const POLL: Duration = Duration::from_millis(200);

/// One acquisition of a lock.
#[derive(Clone)]
pub(super) struct Holder {
    /// The cluster, with a gateway first that responded at the acquisition.
    pub(super) ask: AskArgs,
    key: Key,
    /// The key's value during this acquisition.
    pub(super) owner: String,
    pub(super) token: Version,
    pub(super) lease: LeaseAnswer,
    /// When the request that granted or renewed the lease before the command's start was sent.
    pub(super) renewed_at: Instant,
}

impl Holder {
    /// Waits for the lock. Returns `None` if it is still taken after `timeout`.
    pub(super) fn acquire(
        ask: &AskArgs,
        key: &Key,
        ttl: Ttl,
        timeout: Option<Duration>,
    ) -> Result<Option<Holder>, Refused> {
        let started = Instant::now();
        let remaining = || timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
        loop {
            if let Some(holder) = Holder::try_acquire(&responsive_first(ask, key), key, ttl)? {
                return Ok(Some(holder));
            }
            // Every release wakes all waiters. A random pause keeps the losers from flooding the cluster.
            let pause = POLL.mul_f64((Runtime::real().random_u128() % 100) as f64 / 100.0);
            std::thread::park_timeout(pause.min(remaining()));
            redraw(&format!("waiting for the lock {}", escape(key.as_bytes())));
            let is_free = wait_until_free(ask, key, remaining);
            redraw("");
            if !is_free? {
                return Ok(None);
            }
        }
    }

    fn try_acquire(ask: &AskArgs, key: &Key, ttl: Ttl) -> Result<Option<Holder>, Refused> {
        let owner = format!("{:032x}", Runtime::real().random_u128());
        let mut renewed_at = Instant::now();
        let lease = lease::grant(ask, ttl)?;
        let set = Setting::new(key.clone(), Value::from(owner.as_str()));
        let transaction = TransactionRequest {
            checks: vec![conditions::is_absent(key, true)],
            mutations: vec![Change::Set(Setting { lease: Some(lease.lease), ..set })],
            ..TransactionRequest::default()
        };
        let committed = commit(ask, transaction).and_then(|answer| {
            // After a slow response, the command would start with little of the TTL left, or none.
            let lifetime = Duration::from_secs(ttl.seconds());
            if renewed_at.elapsed() > lifetime / 3 {
                renewed_at = Instant::now();
                lease::renew(ask, lease.lease)?;
                if renewed_at.elapsed() > lifetime / 2 {
                    let message =
                        format!("the cluster is too slow for a TTL of {ttl}; raise --ttl");
                    return Err(Refused::new(FAILURE, message));
                }
            }
            Ok(answer.version)
        });
        match committed {
            Ok(token) => Ok(Some(Holder {
                ask: ask.clone(),
                key: key.clone(),
                owner,
                token,
                lease,
                renewed_at,
            })),
            Err(refused) => {
                // A write that timed out may still commit. Revoking its lease undoes or prevents that.
                lease::discard(ask, lease.lease);
                let may_retry =
                    refused.is(ErrorCode::CheckFailed) || refused.is(ErrorCode::NotFound);
                if may_retry { Ok(None) } else { Err(refused) }
            }
        }
    }

    /// Returns true if the key is known to be absent or to have another value.
    pub(super) fn is_displaced(&self, ask: &AskArgs, limit: Duration) -> bool {
        let current = value_in(exchange(ask, &path_of(&self.key), &Sent::Nothing, limit));
        current.is_ok_and(|current| current != Some(Value::from(self.owner.as_str())))
    }

    /// Deletes the key and ends the lease. Fails with `check_failed` if the lock was lost.
    pub(super) fn release(&self) -> Result<(), Refused> {
        let transaction = TransactionRequest {
            checks: vec![conditions::has_value(&self.key, Value::from(self.owner.as_str()))],
            mutations: vec![Change::Clear(Clearing { key: self.key.clone() })],
            ..TransactionRequest::default()
        };
        let result = commit(&self.ask, transaction);
        lease::discard(&self.ask, self.lease.lease);
        result.map(drop)
    }
}

/// Puts the first gateway that can read the key at the front of `--url`. A frozen one would delay each request of the
/// acquisition by longer than the lease lasts.
fn responsive_first(ask: &AskArgs, key: &Key) -> AskArgs {
    let mut urls: Vec<&str> = ask.url.split(',').collect();
    let responds = |url: &&str| {
        let gateway = AskArgs { url: (*url).to_owned(), ..ask.clone() };
        value_in(exchange(&gateway, &path_of(key), &Sent::Nothing, PROBE)).is_ok()
    };
    if urls.len() > 1
        && let Some(index) = urls.iter().position(responds)
    {
        urls.rotate_left(index);
    }
    AskArgs { url: urls.join(","), ..ask.clone() }
}

/// Returns the value in the response to the read of a key.
fn value_in(response: Result<Answer, Refused>) -> Result<Option<Value>, Refused> {
    match response {
        Err(refused) if refused.is(ErrorCode::KeyNotFound) => Ok(None),
        response => Ok(Some(response?.read::<KeyAnswer>()?.value)),
    }
}

/// Returns true when the key is absent, or false when no time remains. Waits through an outage of the cluster.
fn wait_until_free(
    ask: &AskArgs,
    key: &Key,
    remaining: impl Fn() -> Duration,
) -> Result<bool, Refused> {
    let mut may_watch = true;
    while !remaining().is_zero() {
        let owner = match value_in(insist(ask, &path_of(key), &Sent::Nothing)) {
            Ok(None) => return Ok(true),
            Ok(owner) => owner,
            Err(refused) if refused.may_pass() && !remaining().is_zero() => None,
            Err(refused) => return Err(refused),
        };
        if let Some(owner) = owner.filter(|_| may_watch) {
            // The gateway compares values, so a release between the read and this request is not missed.
            let value = percent_encode(owner.as_bytes(), NON_ALPHANUMERIC);
            let wait = remaining().min(LONG_POLL).as_millis() + 1;
            let path = format!("{}value={value}&wait={wait}ms", watch_path_of(key));
            match exchange(ask, &path, &Sent::Nothing, ANSWER) {
                Ok(_) => continue,
                Err(refused) => may_watch = refused.may_pass(),
            }
        }
        std::thread::park_timeout(POLL.min(remaining()));
    }
    Ok(false)
}
