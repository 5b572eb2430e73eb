//! Grants and renews leases, for `plinth lease` and `plinth lock`.

use std::time::Duration;

use plinth_api::leases::{LeaseAnswer, LeaseId, Ttl};
use reqwest::Method;
use serde_json::json;
use tokio::time::Instant;

use super::transaction::new_name;
use crate::connection::request::{Refused, Sent, exchange, insist};
use crate::flags::AskArgs;

/// The pause after a renewal that failed.
const RETRY: Duration = Duration::from_millis(200);
/// The longest time between two renewals, and that one of them may take.
const LONGEST_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn path_of(lease: LeaseId) -> String {
    format!("/v1/leases/{lease}")
}

pub(crate) fn grant(ask: &AskArgs, ttl: Ttl) -> Result<LeaseAnswer, Refused> {
    let sent = Sent::Keyed { key: &new_name(), body: &json!({ "ttl": ttl }) };
    insist(ask, "/v1/leases", &sent)?.read()
}

pub(crate) fn renew(ask: &AskArgs, lease: LeaseId) -> Result<LeaseAnswer, Refused> {
    insist(ask, &path_of(lease), &Sent::Idempotent(Method::PUT))?.read()
}

/// Makes one brief attempt to revoke a lease. If that fails, the lease expires by itself.
pub(crate) fn discard(ask: &AskArgs, lease: LeaseId) {
    let sent = Sent::Idempotent(Method::DELETE);
    let _ = exchange(ask, &path_of(lease), &sent, Duration::from_secs(2));
}

/// Renews one lease periodically, and stays with a gateway until that fails.
pub(crate) struct Renewer {
    /// One entry for each address of `--url`, the current one first.
    gateways: Vec<AskArgs>,
    lease: LeaseId,
    interval: Duration,
    /// The time limit of a request, short enough to leave a frozen gateway before the lease expires.
    pub(crate) limit: Duration,
    due: Instant,
}

impl Renewer {
    /// `sent_at` is when the request that returned `lease` was sent.
    pub(crate) fn new(ask: &AskArgs, lease: &LeaseAnswer, sent_at: Instant) -> Renewer {
        let ttl = Duration::from_secs(lease.ttl.seconds());
        let gateway = |url: &str| AskArgs { url: url.to_owned(), ..ask.clone() };
        let interval = LONGEST_INTERVAL.min(ttl / 3);
        Renewer {
            gateways: ask.url.split(',').map(gateway).collect(),
            lease: lease.lease,
            interval,
            limit: (ttl / 5).clamp(Duration::from_millis(500), LONGEST_INTERVAL),
            due: sent_at + interval,
        }
    }

    pub(crate) fn gateway(&self) -> &AskArgs {
        &self.gateways[0]
    }

    /// Waits until a renewal is due and makes one attempt. Returns when it was sent: the lease lasts at least its TTL
    /// from then on.
    pub(crate) fn renew_when_due(&mut self) -> Result<Instant, Refused> {
        while Instant::now() < self.due {
            std::thread::park_timeout(self.due.saturating_duration_since(Instant::now()));
        }
        let (sent_at, sent) = (Instant::now(), Sent::Idempotent(Method::PUT));
        let result = exchange(self.gateway(), &path_of(self.lease), &sent, self.limit);
        if result.is_ok() {
            self.due = sent_at + self.interval;
        } else {
            self.due = sent_at + RETRY;
            self.gateways.rotate_left(1);
        }
        result.map(|_| sent_at)
    }
}
