//! Admits a request for data and exchanges its credentials for a [`Scoped`] handle.

use std::net::SocketAddr;
use std::pin::Pin;

use axum::extract::FromRequestParts;
use http::request::Parts;
use plinth_api::ErrorCode;
use plinth_service::{Caller, ExcessConnection, Failure, KnownUser, PeerAddress};
use tokio::sync::OwnedSemaphorePermit;

use super::forward::ON_BEHALF_OF;
use crate::access::{AccessGuard, Credentials};
use crate::activity::RequestLabel;
use crate::core::admission::WritePermit;
use crate::core::engine::Scoped;
use crate::core::write_queue::{PendingWrite, WriteSlot};
use crate::http::execute::interactive::Interactive;
use crate::http::parse::{IDEMPOTENCY_KEY, Moment};
use crate::http::request::{IdempotencyKey, Plan, Precheck, outcome_unknown};
use crate::http::state::HttpGateway;

/// An extractor that holds one of the gateway's request permits until the handler returns.
pub(super) struct Admitted {
    gateway: HttpGateway,
    _permit: OwnedSemaphorePermit,
    _write: Option<WritePermit>,
    client: Option<SocketAddr>,
    credentials: Credentials,
    access_guard: AccessGuard,
    has_idempotency_key: bool,
    is_rate_limited: bool,
}

impl FromRequestParts<HttpGateway> for Admitted {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, gateway: &HttpGateway) -> Result<Self, Failure> {
        let has_idempotency_key = parts.headers.contains_key(IDEMPOTENCY_KEY);
        if parts.extensions.get::<ExcessConnection>().is_some() {
            let limit = gateway.config().connections;
            let detail = format!(
                "this gateway has reached its limit of {limit} connections; add gateways, or raise --max-connections"
            );
            let failure = Failure::new(ErrorCode::Overloaded, detail);
            return Err(if has_idempotency_key { outcome_unknown(failure) } else { failure });
        }
        let Some(permit) = gateway.request_permit() else {
            let failure = Failure::new(
                ErrorCode::Overloaded,
                "too many requests are in flight at this gateway",
            );
            return Err(if has_idempotency_key { outcome_unknown(failure) } else { failure });
        };
        let write = (!parts.method.is_safe()).then(|| gateway.write_gate().enter());
        if matches!(write, Some(None)) {
            let failure = Failure::new(
                ErrorCode::NotReady,
                "this gateway is about to stop, and is finishing the backup",
            );
            return Err(if has_idempotency_key { outcome_unknown(failure) } else { failure });
        }
        let caller = Caller::of(&parts.extensions);
        let is_service = caller == Caller::Service;
        let on_behalf_of = is_service.then(|| parts.headers.get(ON_BEHALF_OF)).flatten();
        let on_behalf_of =
            on_behalf_of.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
        Ok(Admitted {
            gateway: gateway.clone(),
            _permit: permit,
            _write: write.flatten(),
            client: parts.extensions.get::<PeerAddress>().map(|peer| peer.0),
            credentials: Credentials {
                caller,
                user: KnownUser::of(&parts.extensions),
                on_behalf_of,
            },
            access_guard: AccessGuard::default(),
            has_idempotency_key,
            // The gateway that forwards a request has counted it.
            is_rate_limited: !is_service,
        })
    }
}

impl Admitted {
    pub(super) fn gateway(&self) -> &HttpGateway {
        &self.gateway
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
            .run(self.gateway.gatekeeper(), self.gateway.recorder().observe(label, request))
    }

    /// Exempts a request that ends a transaction, since refusing it would waste the requests already served.
    pub(super) fn without_rate_limit(self) -> Admitted {
        Admitted { is_rate_limited: false, ..self }
    }

    /// Authenticates the caller of a parsed request and applies its rate limit.
    pub(super) async fn authenticate(
        &self,
        request: &(impl Precheck + Sync + ?Sized),
    ) -> Result<Scoped<'_>, Failure> {
        let gatekeeper = self.gateway.gatekeeper();
        let refuse =
            |failure| if self.has_idempotency_key { outcome_unknown(failure) } else { failure };
        let principal = match gatekeeper
            .authenticate(&self.credentials, self.gateway.config().deadline)
            .await
        {
            Err(failure) if failure.0.code == ErrorCode::NotReady => {
                request.precheck()?;
                return Err(refuse(failure));
            }
            principal => principal?,
        };
        self.access_guard.admit(&principal);
        if self.is_rate_limited {
            gatekeeper.throttle(&principal).await.map_err(refuse)?;
        }
        Ok(self.gateway.engine().scoped(principal))
    }

    /// As [`Admitted::authenticate`], for a read that a standby may be able to serve.
    pub(super) async fn authenticate_read(
        &self,
        request: &(impl Precheck + Sync + ?Sized),
        moment: Moment,
    ) -> Result<Scoped<'_>, Failure> {
        let mut scoped = self.authenticate(request).await?;
        if moment.accepts_stale_data() {
            scoped.accept_stale_data();
        }
        Ok(scoped)
    }

    /// Waits until a plan may run. One that only reads never waits.
    pub(super) async fn queue_write<'a>(
        &self,
        scoped: &Scoped<'a>,
        plan: &Plan,
        key: Option<&IdempotencyKey>,
    ) -> Result<Option<WriteSlot<'a>>, Failure> {
        if plan.actions.is_empty() {
            return Ok(None);
        }

        let write =
            PendingWrite { bytes: plan.written_bytes(), connection: self.client, timeout: None };
        let slot = scoped.queue_write(write).await;
        // An earlier request with the same key may have committed.
        slot.map_err(|failure| if key.is_some() { outcome_unknown(failure) } else { failure })
    }

    /// As [`Admitted::authenticate`], for a request about an interactive transaction.
    pub(super) async fn interactive(
        &self,
        request: &(impl Precheck + Sync + ?Sized),
    ) -> Result<Interactive<'_>, Failure> {
        Ok(Interactive::new(self.authenticate(request).await?, self.gateway.sessions()))
    }
}
