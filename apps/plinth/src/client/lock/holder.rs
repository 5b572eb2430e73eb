//! Acquires and releases a lock in the cluster.
//!
//! The recipe is that of the Python client, so the two exclude each other. A lock is a key that is created only if it is
//! absent, and attached to its holder's lease. Its value is random, so a former holder cannot release it. The fencing
//! token is the version of the commit that created the key: that commit has read the previous deletion, so tokens increase.
//! A [`Ticket`] excludes the clients of etcd, whose locks use other keys.

use std::sync::mpsc::{self, Sender, TryRecvError};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Clearing, KeyAnswer, Setting, TransactionRequest};
use plinth_api::leases::{LeaseAnswer, LeaseId, Ttl};
use plinth_runtime::Runtime;
use plinth_types::{Key, Value, Version};
use tokio::time::Instant;

use super::ticket::Ticket;
use crate::cli::AskArgs;
use crate::client::escapes::escape;
use crate::client::keys::{path_of, watch_path_of};
use crate::client::lease::Renewer;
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
    ticket: Option<Key>,
    /// The key's value during this acquisition.
    pub(super) owner: String,
    pub(super) token: Version,
    pub(super) lease: LeaseAnswer,
    /// When the request that granted or renewed the lease before the command's start was sent.
    pub(super) renewed_at: Instant,
}

impl Holder {
    /// Waits for the lock. Returns `None` if it is still taken after `timeout`. No attempt begins after that,
    /// except the first, and one in flight fails [`OVERTIME`] later. `on_grant` learns of each lease that is used.
    pub(super) fn acquire(
        ask: &AskArgs,
        key: &Key,
        ttl: Ttl,
        timeout: Option<Duration>,
        on_grant: impl Fn(LeaseId),
    ) -> Result<Option<Holder>, Refused> {
        let started = Instant::now();
        let remaining = || timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
        let cutoff =
            timeout.and_then(|timeout| started.checked_add(timeout.saturating_add(OVERTIME)));
        let mut ask = AskArgs { cutoff, ..ask.clone() };
        prefer_responsive(&mut ask, key, remaining());
        loop {
            let granted_at = Instant::now();
            let lease = lease::grant(&ask, ttl)?;
            on_grant(lease.lease);
            let result = Holder::wait_with(&mut ask, key, lease, granted_at, &remaining);
            redraw("");
            if matches!(result, Ok(Some(_))) {
                return result;
            }

            // A write that timed out may still commit. Revoking its lease undoes or prevents that.
            lease::discard(&AskArgs { cutoff: None, ..ask.clone() }, lease.lease);
            match result {
                Err(refused) if !refused.is(ErrorCode::NotFound) => return Err(refused),
                _ if remaining().is_zero() => return Ok(None),
                _ => {}
            }
        }
    }

    /// Waits for the lock with one lease. Returns `None` if no time remains, or if the place in the queue was lost.
    fn wait_with(
        ask: &mut AskArgs,
        key: &Key,
        lease: LeaseAnswer,
        granted_at: Instant,
        remaining: &impl Fn() -> Duration,
    ) -> Result<Option<Holder>, Refused> {
        let _renewing = keep_renewing(Renewer::new(ask, &lease, granted_at));
        let owner = format!("{:032x}", Runtime::real().random_u128());
        let mut ticket = Ticket::new(key, &owner, lease.lease);
        let mut may_watch = true;
        let waiting = format!("waiting for the lock {}", escape(key.as_bytes()));

        loop {
            let blocker = match ticket.find_blocker(ask) {
                Err(refused) if refused.may_pass() && !remaining().is_zero() => {
                    std::thread::park_timeout(POLL);
                    continue;
                }
                result => result?,
            };
            if ticket.is_lost() {
                return Ok(None);
            }
            if let Some((blocker, version)) = blocker {
                redraw(&waiting);
                wait_for_change(ask, &blocker, version, remaining(), &mut may_watch);
                if remaining().is_zero() {
                    return Ok(None);
                }
                continue;
            }

            if let Some(token) = try_create(ask, key, &owner, lease.lease, &ticket)? {
                if !ticket.confirm(ask)? {
                    return Ok(None);
                }
                ticket.check_exclusion()?;
                let renewed_at = refresh(ask, &lease, granted_at)?;
                // The timeout does not apply to the holder's requests.
                let ask = AskArgs { cutoff: None, ..ask.clone() };
                let (key, ticket) = (key.clone(), ticket.key().cloned());
                return Ok(Some(Holder { ask, key, ticket, owner, token, lease, renewed_at }));
            }

            // Join the queue before waiting.
            if ticket.deferred_write().is_some() {
                continue;
            }
            let is_gone = |key| {
                matches!(value_in(exchange(ask, &path_of(key), &Sent::Nothing, PROBE)), Ok(None))
            };
            if ticket.key().is_some_and(is_gone) {
                return Ok(None);
            }

            // Every release wakes all waiters. A random pause keeps the losers from flooding the cluster.
            let pause = POLL.mul_f64((Runtime::real().random_u128() % 100) as f64 / 100.0);
            std::thread::park_timeout(pause.min(remaining()));
            redraw(&waiting);
            if !wait_until_free(ask, key, remaining)? {
                return Ok(None);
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
        let keys = self.ticket.iter().chain([&self.key]).cloned();
        let transaction = TransactionRequest {
            checks: vec![conditions::has_value(&self.key, Value::from(self.owner.as_str()))],
            mutations: keys.map(|key| Change::Clear(Clearing { key })).collect(),
            ..TransactionRequest::default()
        };
        let result = commit(&self.ask, transaction);
        lease::discard(&self.ask, self.lease.lease);
        result.map(drop)
    }
}

/// Creates the lock's key and returns the fencing token. Returns `None` if the key exists or the ticket is gone.
fn try_create(
    ask: &AskArgs,
    key: &Key,
    owner: &str,
    lease: LeaseId,
    ticket: &Ticket,
) -> Result<Option<Version>, Refused> {
    let mut checks = vec![conditions::is_absent(key, true)];
    checks.extend(ticket.key().map(|ticket| conditions::is_absent(ticket, false)));
    let set = Setting { lease: Some(lease), ..Setting::new(key.clone(), Value::from(owner)) };
    let mutations = [Change::Set(set)].into_iter().chain(ticket.deferred_write()).collect();
    match commit(ask, TransactionRequest { checks, mutations, ..TransactionRequest::default() }) {
        Err(refused) if refused.is(ErrorCode::CheckFailed) => Ok(None),
        result => Ok(Some(result?.version)),
    }
}

/// Renews a lease unless it is new, so that the command starts with most of the TTL left. Returns when the TTL began.
fn refresh(ask: &AskArgs, lease: &LeaseAnswer, granted_at: Instant) -> Result<Instant, Refused> {
    let lifetime = Duration::from_secs(lease.ttl.seconds());
    if granted_at.elapsed() <= lifetime / 3 {
        return Ok(granted_at);
    }

    let sent_at = Instant::now();
    lease::renew(ask, lease.lease)?;
    if sent_at.elapsed() > lifetime / 2 {
        let message = format!("the cluster is too slow for a TTL of {}; raise --ttl", lease.ttl);
        return Err(Refused::new(FAILURE, message));
    }
    Ok(sent_at)
}

/// Renews a waiter's lease on another thread until the result is dropped. If the lease ends nevertheless, the waiter's
/// next write fails, and it begins again.
fn keep_renewing(mut renewer: Renewer) -> Sender<()> {
    let (guard, dropped) = mpsc::channel();
    drop(std::thread::Builder::new().spawn(move || {
        while dropped.try_recv() == Err(TryRecvError::Empty) {
            if renewer.renew_when_due().is_err_and(|refused| !refused.may_pass()) {
                return;
            }
        }
    }));
    guard
}

/// Returns when a key has changed after a version, or earlier. Clears `may_watch` if the watch is refused.
fn wait_for_change(
    ask: &mut AskArgs,
    key: &Key,
    version: Version,
    remaining: Duration,
    may_watch: &mut bool,
) {
    let (from, wait) = (percent_encode(key.as_bytes(), NON_ALPHANUMERIC), remaining.min(LONG_POLL));
    let wait_ms = wait.as_millis() + 1;
    let path = format!("/v1/keys?from={from}&to={from}%00&watch&after={version}&wait={wait_ms}ms");
    let watch = || exchange(ask, &path, &Sent::Nothing, wait + PROBE);
    let result = may_watch.then(watch);
    if !matches!(result, Some(Ok(_))) {
        *may_watch = matches!(result, Some(Err(refused)) if refused.may_pass());
        std::thread::park_timeout(POLL.min(remaining));
    }
    prefer_responsive(ask, key, remaining);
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
        let result =
            Holder::acquire(&ask, &Key::from("job"), Ttl::SHORTEST, Some(Duration::ZERO), drop);
        assert!(result.is_err_and(|refused| refused.message.contains("no response")));
        assert!((OVERTIME..ANSWER).contains(&started.elapsed()), "{:?}", started.elapsed());
    }
}
