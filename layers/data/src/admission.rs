//! Decides when a request of either API may begin.
//!
//! A request first waits for its user's rate limits, while it holds nothing. It then takes one of
//! the gateway's request permits. A write finally passes the gate, which closes before a stop so
//! that no write is acknowledged after the backup's last upload.
//!
//! Authenticate the caller after the admission. The waits can outlast the second within which a
//! gateway must obey a revocation or a fence.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_access::rate::Purpose;
use plinth_access::tenant::Tenant;
use plinth_api::ErrorCode;
use plinth_service::{Failure, SMALL_BODY};
use tokio::time::{Instant, sleep};

use super::limits::Limits;
use super::pool::{Claim, Pool};

/// How long the gate stays closed. If the gateway has not stopped by then, it serves writes again.
const CLOSED_FOR: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);

/// Whether a request may commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The request commits nothing.
    Read,
    /// The request may commit, so it must pass the write gate.
    Write,
}

/// The facts about a request that decide its admission.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// `None` if the request is exempt from rate limits, or has waited for them already.
    pub purpose: Option<Purpose>,
    /// Whether the request may commit.
    pub effect: Effect,
    /// False for work that another bound covers.
    pub needs_permit: bool,
    /// How long the client waits, if it has said so.
    pub timeout: Option<Duration>,
}

impl Demand {
    /// A further read for a long response. Its first step was admitted, and its bytes are metered.
    pub const CONTINUATION: Demand =
        Demand { purpose: None, effect: Effect::Read, needs_permit: false, timeout: None };
}

/// Proof that a request may begin. Drop it before waiting for anything but the cluster.
pub struct Admission {
    pub(super) purpose: Option<Purpose>,
    _permit: Option<Claim>,
    _write: Option<WritePermit>,
}

impl Admission {
    /// Returns an admission whose permits stay with this one.
    pub(super) fn lend(&self) -> Admission {
        Admission { purpose: self.purpose, _permit: None, _write: None }
    }
}

/// The reason why a request was not admitted.
pub enum Refusal {
    /// The gateway is about to stop.
    Stopping,
    /// A limit of the user or of the gateway is exceeded.
    Limit(Failure),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::Limit(failure) => failure,
            Refusal::Stopping => {
                let detail = "this gateway is about to stop, and is finishing the backup";
                Failure::new(ErrorCode::NotReady, detail)
            }
        }
    }
}

/// The only source of an [`Admission`].
pub struct Admissions {
    limits: Limits,
    requests: Pool,
    /// Divides the server's budget for large request bodies among tenants. The server itself
    /// enforces only the total.
    bodies: Pool,
    write_gate: WriteGate,
}

impl Admissions {
    pub(super) fn new(limits: &Limits) -> Admissions {
        let requests = Pool::new(limits.requests);
        let bodies = Pool::of_memory(limits.body_bytes);
        Admissions { limits: *limits, requests, bodies, write_gate: WriteGate::default() }
    }

    /// Waits until a request may begin.
    pub async fn admit(&self, tenant: &Tenant, demand: Demand) -> Result<Admission, Refusal> {
        if let Some(purpose) = demand.purpose {
            self.pace(tenant, purpose, demand.timeout).await.map_err(Refusal::Limit)?;
        }

        let mut permit = None;
        if demand.needs_permit {
            permit = Some(self.permit(tenant, demand.timeout).await.map_err(Refusal::Limit)?);
        }

        let write = match demand.effect {
            Effect::Read => None,
            Effect::Write => Some(self.write_gate.enter().ok_or(Refusal::Stopping)?),
        };
        Ok(Admission { purpose: demand.purpose, _permit: permit, _write: write })
    }

    /// Counts a request and waits for its rate limits, apart from its admission.
    pub async fn pace(
        &self,
        tenant: &Tenant,
        purpose: Purpose,
        timeout: Option<Duration>,
    ) -> Result<(), Failure> {
        tenant.pace(purpose, self.limits.rate_wait(timeout)).await
    }

    /// Waits for a request permit.
    pub(super) async fn permit(
        &self,
        tenant: &Tenant,
        timeout: Option<Duration>,
    ) -> Result<Claim, Failure> {
        let permit = self.requests.take(tenant, self.limits.slot_wait(timeout)).await;
        permit.ok_or_else(|| {
            Failure::new(ErrorCode::Overloaded, "too many requests are in flight at this gateway")
        })
    }

    /// Makes `claim` cover a request body of `bytes`, unless that is small or exceeds the tenant's share.
    pub fn hold_body(
        &self,
        claim: &mut Option<Claim>,
        tenant: &Tenant,
        bytes: usize,
    ) -> Result<(), Failure> {
        if bytes <= SMALL_BODY
            || claim.get_or_insert_with(|| self.bodies.claim(tenant)).try_grow_to(bytes)
        {
            return Ok(());
        }
        let limit = self.limits.body_bytes;
        let detail = format!("the buffer for request bodies ({limit} bytes) is full");
        Err(Failure::new(ErrorCode::Overloaded, detail))
    }

    /// Returns the gate that holds writes back before a stop.
    pub fn write_gate(&self) -> &WriteGate {
        &self.write_gate
    }
}

/// Refuses new writes while the gateway finishes its backup, and counts those in flight.
#[derive(Default)]
pub struct WriteGate {
    closed_until: Mutex<Option<Instant>>,
    /// Each write in flight has a clone.
    in_flight: Arc<()>,
}

/// Counts as a write in flight until it is dropped.
struct WritePermit {
    _counted: Arc<()>,
}

impl WriteGate {
    /// Returns true while new writes are refused.
    pub fn is_closed(&self) -> bool {
        self.closed_until.lock().is_some_and(|until| Instant::now() < until)
    }

    fn enter(&self) -> Option<WritePermit> {
        // Counted first, so that `close` either sees this write or has made it fail.
        let permit = WritePermit { _counted: Arc::clone(&self.in_flight) };
        (!self.is_closed()).then_some(permit)
    }

    /// Refuses new writes, and waits for at most `limit` for those in flight. Returns false if some remain.
    pub async fn close(&self, limit: Duration) -> bool {
        let now = Instant::now();
        *self.closed_until.lock() = Some(now + CLOSED_FOR);
        while Arc::strong_count(&self.in_flight) > 1 {
            if now.elapsed() >= limit {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }
}
