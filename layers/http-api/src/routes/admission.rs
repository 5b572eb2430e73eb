//! Admits a request for data and exchanges its credentials for a [`Scoped`] handle.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use axum::extract::FromRequestParts;
use futures::FutureExt as _;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use plinth_access::activity::RequestLabel;
use plinth_access::gatekeeper::{Credentials, RECENT_CHECK};
use plinth_access::guard::AccessGuard;
use plinth_access::rate::Purpose;
use plinth_access::tenant::Tenant;
use plinth_api::ErrorCode;
use plinth_data::admission::{Admission, Demand, Effect};
use plinth_data::engine::Scoped;
use plinth_data::pool::Claim;
use plinth_data::write_queue::PendingWrite;
use plinth_service::{BODY_LIMIT, Caller, ExcessConnection, Failure, KnownUser, PeerAddress};
use tokio::time::Instant;

use super::forward::ON_BEHALF_OF;
use crate::execute::interactive::Interactive;
use crate::parse::{GetKeys, IDEMPOTENCY_KEY, Parsed};
use crate::request::{IdempotencyKey, Plan, Precheck, outcome_unknown};
use crate::state::HttpGateway;

/// The largest body of a renewal. It holds the longest value of a lock with every byte escaped.
const RENEWAL_BODY_BYTES: usize = 32 << 10;

/// An extractor that waits for its user's rate limits before the body is read. It then holds one of the gateway's request
/// permits until the handler returns.
pub(super) struct Admitted {
    gateway: HttpGateway,
    admission: Admission,
    /// The tenant's share of the memory for bodies, once a large write has reached the queue.
    body: OnceLock<Claim>,
    client: Option<SocketAddr>,
    /// The user of the token, or the user `anonymous`, or else the connection.
    tenant: Tenant,
    credentials: Credentials,
    /// When the credentials were checked. The waits for limits, a permit and the body follow.
    arrived: Instant,
    access_guard: AccessGuard,
    has_idempotency_key: bool,
    /// `None` if the request is exempt from rate limits.
    purpose: Option<Purpose>,
    /// The length of the body, if the head names it.
    body_bytes: Option<usize>,
}

/// As [`Admitted`], for a request that renews a lease. One with a large body counts as ordinary.
pub(super) struct Renewing(pub(super) Admitted);

/// As [`Admitted`], for a request that ends a transaction. It has no rate limit, since refusing it would waste the requests
/// already served.
pub(super) struct Ending(pub(super) Admitted);

/// Admits the later steps of a request that gives up its [`Admitted`] while it waits.
pub(super) struct Readmission {
    gateway: HttpGateway,
    parts: Parts,
}

impl FromRequestParts<HttpGateway> for Readmission {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        // The first step is charged for the body.
        let mut parts = parts.clone();
        parts.headers.remove(CONTENT_LENGTH);
        Ok(Readmission { gateway: gateway.clone(), parts })
    }
}

/// The request for `GET /v1/keys`, with a [`Readmission`] if it is a watch that lists its keys first.
pub(super) struct KeysRequest(pub(super) GetKeys, pub(super) Option<Readmission>);

impl FromRequestParts<HttpGateway> for KeysRequest {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        let Parsed(request) = Parsed::<GetKeys>::from_request_parts(parts, gateway).await?;
        let mut readmission = None;
        if matches!(&request, GetKeys::Watch(watch) if watch.initial) {
            readmission = Some(Readmission::from_request_parts(parts, gateway).await?);
        }
        Ok(KeysRequest(request, readmission))
    }
}

impl Readmission {
    pub(super) async fn admit(&self, purpose: Purpose) -> Result<Admitted, Failure> {
        Admitted::new(&self.parts, &self.gateway, Some(purpose)).await
    }
}

impl FromRequestParts<HttpGateway> for Admitted {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        Admitted::new(parts, gateway, Some(Purpose::Ordinary)).await
    }
}

impl FromRequestParts<HttpGateway> for Renewing {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        let is_large = content_length(parts).is_some_and(|bytes| bytes > RENEWAL_BODY_BYTES);
        let purpose = if is_large { Purpose::Ordinary } else { Purpose::Renewal };
        Admitted::new(parts, gateway, Some(purpose)).await.map(Renewing)
    }
}

impl FromRequestParts<HttpGateway> for Ending {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        Admitted::new(parts, gateway, None).await.map(Ending)
    }
}

fn content_length(parts: &Parts) -> Option<usize> {
    let length: usize = parts.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
    Some(length.min(BODY_LIMIT))
}

/// Finds a request's tenant without waiting. A caller without a token may be the user `anonymous`, who can have limits too.
fn find_tenant(
    gateway: &HttpGateway,
    caller: Caller,
    user: Option<&KnownUser>,
    client: Option<SocketAddr>,
) -> Tenant {
    if user.is_none() && matches!(caller, Caller::User | Caller::Anonymous) {
        let credentials = Credentials { caller, user: None, on_behalf_of: None };
        let within = gateway.engine.deadline();
        let result = gateway.gatekeeper.authenticate(&credentials, within).now_or_never();
        if let Some(Ok(principal)) = result {
            return gateway.gatekeeper.assign_tenant(principal, client).tenant().clone();
        }
    }
    gateway.gatekeeper.tenants().of(user, client)
}

impl Admitted {
    async fn new(
        parts: &Parts,
        gateway: &HttpGateway,
        purpose: Option<Purpose>,
    ) -> Result<Admitted, Failure> {
        let has_idempotency_key = parts.headers.contains_key(IDEMPOTENCY_KEY);
        let refuse =
            |failure: Failure| if has_idempotency_key { outcome_unknown(failure) } else { failure };
        if parts.extensions.get::<ExcessConnection>().is_some() {
            let limit = gateway.config.connections;
            let detail = format!(
                "this gateway has reached its limit of {limit} connections; add gateways, or raise --max-connections"
            );
            return Err(refuse(Failure::new(ErrorCode::Overloaded, detail)));
        }

        let arrived = Instant::now();
        let caller = Caller::of(&parts.extensions);
        let is_service = caller == Caller::Service;
        let user = KnownUser::of(&parts.extensions);
        let client = parts.extensions.get::<PeerAddress>().map(|peer| peer.0);
        let tenant = find_tenant(gateway, caller, user.as_ref(), client);
        let body_bytes = content_length(parts);

        // The gateway that forwards a request has counted it.
        let purpose = purpose.filter(|_| !is_service);
        let effect = if parts.method.is_safe() { Effect::Read } else { Effect::Write };
        let demand = Demand { purpose, effect, needs_permit: true, timeout: None };
        let admission = gateway.engine.admissions().admit(&tenant, demand).await;
        let admission = admission.map_err(|refusal| refuse(refusal.into()))?;
        tenant.charge(body_bytes.unwrap_or(0));

        let on_behalf_of = is_service.then(|| parts.headers.get(ON_BEHALF_OF)).flatten();
        let on_behalf_of =
            on_behalf_of.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        Ok(Admitted {
            gateway: gateway.clone(),
            admission,
            body: OnceLock::new(),
            client,
            tenant,
            credentials: Credentials { caller, user, on_behalf_of },
            arrived,
            access_guard: AccessGuard::default(),
            has_idempotency_key,
            purpose,
            body_bytes,
        })
    }

    pub(super) fn gateway(&self) -> &HttpGateway {
        &self.gateway
    }

    pub(super) fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Returns the address that the request came from.
    pub(super) fn client(&self) -> Option<SocketAddr> {
        self.client
    }

    /// Runs a request, from its authentication on, and records it if it is slow. Not for watches.
    pub(super) fn observe<T>(
        &self,
        operation: &'static str,
        request: Pin<&mut impl Future<Output = Result<T, Failure>>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        let label = RequestLabel { operation, client: self.client() };
        self.access_guard
            .run(&self.gateway.gatekeeper, self.gateway.observer.recorder.observe(label, request))
    }

    /// Authenticates the caller of a parsed request.
    pub(super) async fn authenticate(
        &self,
        request: &(impl Precheck + Sync + ?Sized),
    ) -> Result<Scoped<'_>, Failure> {
        let gatekeeper = &self.gateway.gatekeeper;
        let refuse =
            |failure| if self.has_idempotency_key { outcome_unknown(failure) } else { failure };
        let within = self.gateway.engine.deadline();
        let result = if self.arrived.elapsed() < RECENT_CHECK {
            gatekeeper.authenticate(&self.credentials, within).await
        } else {
            // Boxed to keep the future of every request small.
            Box::pin(gatekeeper.authenticate_after_wait(&self.credentials, within)).await
        };
        let principal = match result {
            Err(failure) if failure.0.code == ErrorCode::NotReady => {
                request.precheck()?;
                return Err(refuse(failure));
            }
            principal => principal?,
        };
        self.access_guard.admit(&principal);
        let engine = &self.gateway.engine;
        if self.tenant.is_user() {
            let principal = principal.with_tenant(self.tenant.clone());
            return Ok(engine.scoped_within(&self.admission, principal));
        }

        // A gateway that has just started or thawed may recognize the user `anonymous` only now. The request must not wait
        // any more, because it holds a permit and would miss a fence that is raised meanwhile.
        let principal = self.gateway.gatekeeper.assign_tenant(principal, self.client);
        if let Some(purpose) = self.purpose {
            let tenant = principal.tenant();
            engine
                .admissions()
                .pace(tenant, purpose, Some(Duration::ZERO))
                .await
                .map_err(refuse)?;
            tenant.charge(self.body_bytes.unwrap_or(0));
        }
        Ok(engine.scoped_within(&self.admission, principal))
    }

    /// Waits until a plan may run. One that only reads never waits.
    pub(super) async fn queue_write(
        &self,
        scoped: &mut Scoped<'_>,
        plan: &Plan,
        key: Option<&IdempotencyKey>,
    ) -> Result<(), Failure> {
        if plan.actions.is_empty() {
            return Ok(());
        }

        // An earlier request with the same key may have committed.
        let refuse =
            |failure: Failure| if key.is_some() { outcome_unknown(failure) } else { failure };
        let tenant = scoped.principal().tenant();
        let bytes = plan.written_bytes();
        if self.body_bytes.is_none() {
            tenant.charge(bytes);
        }

        // The body stays in memory while the write waits.
        let mut claim = None;
        self.gateway
            .engine
            .admissions()
            .hold_body(&mut claim, tenant, self.body_bytes.unwrap_or(bytes))
            .map_err(refuse)?;
        if let Some(claim) = claim {
            self.body.get_or_init(|| claim);
        }

        let write = PendingWrite { bytes, connection: self.client, timeout: None };
        scoped.queue_write(write).await.map_err(refuse)
    }

    /// As [`Admitted::authenticate`], for a request about an interactive transaction.
    pub(super) async fn interactive(
        &self,
        request: &(impl Precheck + Sync + ?Sized),
    ) -> Result<Interactive<'_>, Failure> {
        Ok(Interactive::new(self.authenticate(request).await?, self.gateway.sessions()))
    }
}
