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
use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange};
use crate::output::{FAILURE, redraw};

/// How long a gateway may take to respond before the next one is preferred.
const PROBE: Duration = Duration::from_secs(2);
/// Replaces [`PROBE`] when the timeout is near or has passed.
const SHORTEST_PROBE: Duration = Duration::from_millis(500);
/// How long an attempt may continue after the timeout. Without this, `--timeout 0` could not try once.
const OVERTIME: Duration = Duration::from_secs(3);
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
    /// Waits for the lock. Returns `None` if it is still taken after `timeout`. No attempt begins after that,
    /// except the first, and one in flight fails [`OVERTIME`] later.
    pub(super) fn acquire(
        ask: &AskArgs,
        key: &Key,
        ttl: Ttl,
        timeout: Option<Duration>,
    ) -> Result<Option<Holder>, Refused> {
        let started = Instant::now();
        let remaining = || timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
        let cutoff =
            timeout.and_then(|timeout| started.checked_add(timeout.saturating_add(OVERTIME)));
        let mut ask = AskArgs { cutoff, ..ask.clone() };
        prefer_responsive(&mut ask, key, remaining());
        loop {
            if let Some(holder) = Holder::try_acquire(&ask, key, ttl)? {
                return Ok(Some(holder));
            }
            // Every release wakes all waiters. A random pause keeps the losers from flooding the cluster.
            let pause = POLL.mul_f64((Runtime::real().random_u128() % 100) as f64 / 100.0);
            std::thread::park_timeout(pause.min(remaining()));
            redraw(&format!("waiting for the lock {}", escape(key.as_bytes())));
            let is_free = wait_until_free(&mut ask, key, remaining);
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
        // The timeout applies neither to the holder's requests nor to cleaning up.
        let ask = AskArgs { cutoff: None, ..ask.clone() };
        match committed {
            Ok(token) => {
                Ok(Some(Holder { ask, key: key.clone(), owner, token, lease, renewed_at }))
            }
            Err(refused) => {
                // A write that timed out may still commit. Revoking its lease undoes or prevents that.
                lease::discard(&ask, lease.lease);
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
fn prefer_responsive(ask: &mut AskArgs, key: &Key, remaining: Duration) {
    let limit = remaining.clamp(SHORTEST_PROBE, PROBE);
    let mut urls: Vec<&str> = ask.url.split(',').collect();
    let responds = |url: &&str| {
        let gateway = AskArgs { url: (*url).to_owned(), ..ask.clone() };
        value_in(exchange(&gateway, &path_of(key), &Sent::Nothing, limit)).is_ok()
    };
    if urls.len() > 1
        && let Some(index) = urls.iter().position(responds)
    {
        urls.rotate_left(index);
    }
    ask.url = urls.join(",");
}

/// Returns the value in the response to the read of a key.
fn value_in(response: Result<Answer, Refused>) -> Result<Option<Value>, Refused> {
    match response {
        Err(refused) if refused.is(ErrorCode::KeyNotFound) => Ok(None),
        response => Ok(Some(response?.read::<KeyAnswer>()?.value)),
    }
}

/// Returns true when the key is absent, or false when no time remains. Waits through an outage of the cluster, and
/// keeps a responsive gateway first in `ask`.
fn wait_until_free(
    ask: &mut AskArgs,
    key: &Key,
    remaining: impl Fn() -> Duration,
) -> Result<bool, Refused> {
    let mut may_watch = true;
    while !remaining().is_zero() {
        prefer_responsive(ask, key, remaining());
        let owner = match value_in(exchange(ask, &path_of(key), &Sent::Nothing, ANSWER)) {
            Ok(None) => return Ok(!remaining().is_zero()),
            Ok(owner) => owner,
            Err(refused) if refused.may_pass() && !remaining().is_zero() => None,
            Err(refused) => return Err(refused),
        };
        if let Some(owner) = owner.filter(|_| may_watch) {
            // The gateway compares values, so a release between the read and this request is not missed.
            let value = percent_encode(owner.as_bytes(), NON_ALPHANUMERIC);
            let wait = remaining().min(LONG_POLL);
            let path =
                format!("{}value={value}&wait={}ms", watch_path_of(key), wait.as_millis() + 1);
            match exchange(ask, &path, &Sent::Nothing, wait + PROBE) {
                Ok(_) => continue,
                Err(refused) => may_watch = refused.may_pass(),
            }
        }
        std::thread::park_timeout(POLL.min(remaining()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;

    /// Returns a listener and its address. Until it is served, it acts as a frozen gateway.
    fn gateway() -> (TcpListener, String) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    #[test]
    fn a_waiter_leaves_a_frozen_gateway() {
        let ((_frozen, first), (healthy, second)) = (gateway(), gateway());
        let mut ask = AskArgs { url: format!("{first},{second}"), ..AskArgs::default() };
        let absent = Some((404, json!({"code": ErrorCode::KeyNotFound.as_str()})));
        std::thread::spawn(move || serve(&healthy, &[absent.clone(), absent]));
        let started = Instant::now();
        assert!(wait_until_free(&mut ask, &Key::from("job"), || PROBE).unwrap());
        assert!(started.elapsed() < ANSWER, "{:?}", started.elapsed());
        assert_eq!(ask.url, format!("{second},{first}"));
    }

    #[test]
    fn the_timeout_holds_if_every_gateway_is_frozen() {
        let ((_one, first), (_other, second)) = (gateway(), gateway());
        let ask = AskArgs { url: format!("{first},{second}"), ..AskArgs::default() };
        let started = Instant::now();
        let result = Holder::acquire(&ask, &Key::from("job"), Ttl::SHORTEST, Some(Duration::ZERO));
        assert!(result.is_err_and(|refused| refused.message.contains("no response")));
        assert!((OVERTIME..ANSWER).contains(&started.elapsed()), "{:?}", started.elapsed());
    }
}
