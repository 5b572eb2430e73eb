//! Acquires a lock through `/v1/locks`, and releases it.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Clearing, KeyAnswer, TransactionRequest};
use plinth_api::leases::{LeaseAnswer, LeaseId, Ttl};
use plinth_api::locks::{AcquireLock, AcquiredLock, LockTickets, OCCUPIED_BY};
use plinth_types::{Key, Value, Version};
use serde_json::json;
use tokio::time::Instant;

use crate::connection::request::{Answer, Refused, Sent, exchange};
use crate::flags::AskArgs;
use crate::output::escapes::escape;
use crate::output::{FAILURE, note, redraw};
use crate::shared::keys::{base64_parameter, path_of};
use crate::shared::transaction::commit;
use crate::shared::{conditions, leases};

/// How long a gateway may take to respond before the next one is preferred.
const PROBE: Duration = Duration::from_secs(2);
/// Replaces [`PROBE`] when the timeout is near or has passed.
const SHORTEST_PROBE: Duration = Duration::from_millis(500);
/// How long an attempt may continue after its wait or the timeout. Without this, `--timeout 0` could not try once.
const OVERTIME: Duration = Duration::from_secs(3);
const LONG_POLL: Duration = Duration::from_secs(4);
/// The pause after an error.
const PAUSE: Duration = Duration::from_millis(500);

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
        tickets: LockTickets,
        on_grant: impl Fn(LeaseId),
    ) -> Result<Option<Holder>, Refused> {
        let started = Instant::now();
        let remaining = || timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
        let cutoff =
            timeout.and_then(|timeout| started.checked_add(timeout.saturating_add(OVERTIME)));
        let mut ask = AskArgs { cutoff, ..ask.clone() };
        prefer_responsive(&mut ask, key, remaining());
        loop {
            let lease = leases::grant(&ask, ttl)?;
            on_grant(lease.lease);
            let result = Holder::wait_with(&mut ask, key, lease, tickets, &remaining);
            redraw("");
            if matches!(result, Ok(Some(_))) {
                return result;
            }

            // A write that timed out may still commit. Revoking its lease undoes or prevents that.
            leases::discard(&AskArgs { cutoff: None, ..ask.clone() }, lease.lease);
            match result {
                Err(refused) if !has_lease_ended(&refused) => return Err(refused),
                _ if remaining().is_zero() => return Ok(None),
                _ => {}
            }
        }
    }

    /// Waits for the lock with one lease, which each request renews. Returns `None` if no time remains.
    fn wait_with(
        ask: &mut AskArgs,
        key: &Key,
        lease: LeaseAnswer,
        tickets: LockTickets,
        remaining: &impl Fn() -> Duration,
    ) -> Result<Option<Holder>, Refused> {
        let system = rustix::system::uname();
        let label = format!("{} pid {}", system.nodename().to_string_lossy(), std::process::id());
        let body =
            json!(AcquireLock { lease: lease.lease, value: Some(label.as_str().into()), tickets });
        let name = base64_parameter(key);
        let longest_wait = LONG_POLL.min(Duration::from_secs(lease.ttl.seconds()) / 3);

        // The first request does not wait, so that the user learns at once that the lock is taken.
        let mut wait = Duration::ZERO;
        let mut has_warned = false;
        let (lock, sent_at) = loop {
            let sent_at = Instant::now();
            let wait_ms = wait.as_micros().div_ceil(1_000);
            let path = format!("/v1/locks?name_b64={name}&wait={wait_ms}ms");
            match exchange(ask, &path, &Sent::Named(&body), wait + OVERTIME) {
                Ok(answer) => break (answer.read::<AcquiredLock>()?, sent_at),
                Err(refused) if refused.is(ErrorCode::CheckFailed) => {
                    if refused.fact(OCCUPIED_BY).is_some() && !has_warned {
                        note!("plinth: warning: {}", refused.message);
                        has_warned = true;
                    }
                    if remaining().is_zero() {
                        return Ok(None);
                    }
                }
                Err(refused)
                    if tickets == LockTickets::Required
                        && refused.is(ErrorCode::InvalidRequest)
                        && refused.fact("field") == Some("name") =>
                {
                    let hint = "if no client of etcd uses this lock, set PLINTH_LOCK_TICKETS=0";
                    let message = format!("{refused}\nhint: {hint}");
                    return Err(refused.reworded(message));
                }
                Err(refused)
                    if (refused.may_pass() || refused.is_read_only())
                        && ask.cutoff.is_none_or(|at| Instant::now() + PAUSE < at) =>
                {
                    std::thread::park_timeout(PAUSE);
                }
                Err(refused) => return Err(refused),
            }
            redraw(&format!("waiting for the lock {}", escape(key.as_bytes())));
            prefer_responsive(ask, key, remaining());
            wait = longest_wait.min(remaining());
        };

        let AcquiredLock { token, owner, ticket } = lock;
        let renewed_at = refresh(ask, &lease, sent_at)?;
        // The timeout does not apply to the holder's requests.
        let ask = AskArgs { cutoff: None, ..ask.clone() };
        Ok(Some(Holder { ask, key: key.clone(), ticket, owner, token, lease, renewed_at }))
    }

    /// Returns true if the key is known to be absent or to have another value, or if the ticket is gone, which lets the
    /// next client of etcd in.
    pub(super) fn is_displaced(&self, ask: &AskArgs, limit: Duration) -> bool {
        let read = |key: &Key| value_in(exchange(ask, &path_of(key), &Sent::Nothing, limit));
        let Ok(current) = read(&self.key) else { return false };
        if current != Some(Value::from(self.owner.as_str())) {
            return true;
        }
        self.ticket.as_ref().is_some_and(|ticket| matches!(read(ticket), Ok(None)))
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
        leases::discard(&self.ask, self.lease.lease);
        result.map(drop)
    }
}

/// Distinguishes the end of the lease from a server that lacks the route.
fn has_lease_ended(refused: &Refused) -> bool {
    refused.is(ErrorCode::NotFound) && refused.fact("lease").is_some()
}

/// Renews a lease unless that has just happened, so that the command starts with most of the TTL left. Returns when the TTL began.
fn refresh(ask: &AskArgs, lease: &LeaseAnswer, renewed_at: Instant) -> Result<Instant, Refused> {
    let lifetime = Duration::from_secs(lease.ttl.seconds());
    if renewed_at.elapsed() <= lifetime / 3 {
        return Ok(renewed_at);
    }

    let sent_at = Instant::now();
    leases::renew(ask, lease.lease)?;
    if sent_at.elapsed() > lifetime / 2 {
        let message = format!("the cluster is too slow for a TTL of {}; raise --ttl", lease.ttl);
        return Err(Refused::new(FAILURE, message));
    }
    Ok(sent_at)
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

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;
    use crate::connection::request::ANSWER;
    use crate::connection::request::tests::serve;

    /// Returns a listener and its address. Until it is served, it acts as a frozen gateway.
    fn gateway() -> (TcpListener, String) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    fn granted() -> LeaseAnswer {
        LeaseAnswer { lease: LeaseId(1), ttl: Ttl::new(600).unwrap(), version: Version(1) }
    }

    fn refusal(status: u16, code: ErrorCode) -> Option<(u16, serde_json::Value)> {
        Some((status, json!({"code": code.as_str()})))
    }

    fn wait(ask: &mut AskArgs, remaining: Duration) -> Result<Option<Holder>, Refused> {
        Holder::wait_with(ask, &Key::from("job"), granted(), LockTickets::Required, &|| remaining)
    }

    #[test]
    fn a_waiter_leaves_a_frozen_gateway() {
        let ((_frozen, first), (healthy, second)) = (gateway(), gateway());
        let mut ask = AskArgs { url: format!("{first},{second}"), ..AskArgs::default() };
        let held = json!({"token": "7", "owner": "ada", "ticket": "job/plinth-lock-ada"});
        let responses = [
            refusal(409, ErrorCode::CheckFailed),
            refusal(404, ErrorCode::KeyNotFound),
            Some((200, held)),
        ];
        std::thread::spawn(move || serve(&healthy, &responses));

        let holder = wait(&mut ask, SHORTEST_PROBE).unwrap().unwrap();
        assert_eq!(holder.token, Version(7));
        assert_eq!(holder.ask.url, format!("{second},{first}"));
    }

    #[test]
    fn a_waiter_continues_after_the_errors_of_a_proxy() {
        let (listener, url) = gateway();
        let mut ask = AskArgs { url, ..AskArgs::default() };
        let page = |status| Some((status, json!("no upstream")));
        let held = json!({"token": "7", "owner": "ada", "ticket": null});
        let responses = [page(502), page(503), page(504), Some((200, held))];
        std::thread::spawn(move || serve(&listener, &responses));

        assert_eq!(wait(&mut ask, Duration::MAX).unwrap().unwrap().token, Version(7));
    }

    #[test]
    fn a_name_that_a_path_cannot_hold_reaches_the_gateway() {
        for (name, encoded) in [("", ""), (".", "Lg%3D%3D"), ("..", "Li4%3D")] {
            let (listener, url) = gateway();
            let mut ask = AskArgs { url, ..AskArgs::default() };
            let held = json!({"token": "7", "owner": "ada", "ticket": null});
            let server = std::thread::spawn(move || serve(&listener, &[Some((200, held))]));

            let key = Key::from(name);
            Holder::wait_with(&mut ask, &key, granted(), LockTickets::Off, &|| Duration::ZERO)
                .unwrap();
            let requests = server.join().unwrap();
            let expected = format!("POST /v1/locks?name_b64={encoded}&");
            assert!(requests[0].starts_with(&expected), "{requests:?}");
        }
    }

    #[test]
    fn a_server_without_locks_is_an_error() {
        let (listener, url) = gateway();
        let ask = AskArgs { url, ..AskArgs::default() };
        let responses = [
            Some((200, json!(granted()))),
            refusal(404, ErrorCode::NotFound),
            Some((200, json!({}))),
        ];
        std::thread::spawn(move || serve(&listener, &responses));

        let key = Key::from("job");
        let result = Holder::acquire(&ask, &key, Ttl::SHORTEST, None, LockTickets::Off, drop);
        assert!(result.is_err_and(|refused| refused.is(ErrorCode::NotFound)));
    }

    #[test]
    fn the_timeout_holds_if_every_gateway_is_frozen() {
        let ((_one, first), (_other, second)) = (gateway(), gateway());
        let ask = AskArgs { url: format!("{first},{second}"), ..AskArgs::default() };
        let started = Instant::now();
        let (key, timeout) = (Key::from("job"), Some(Duration::ZERO));
        let result =
            Holder::acquire(&ask, &key, Ttl::SHORTEST, timeout, LockTickets::Required, drop);
        assert!(result.is_err_and(|refused| refused.message.contains("no response")));
        assert!((OVERTIME..ANSWER).contains(&started.elapsed()), "{:?}", started.elapsed());
    }
}
