//! The shell's services for a second port, whose protocol does not pass through the router.
//!
//! Requests on that port share the tokens, body budget, audit log, metrics and traces of the service's own port.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{Method, StatusCode};
use plinth_telemetry::Sampling;
use tokio::time::Instant;
use tracing::Span;

use crate::audit::Asked;
use crate::budget::Share;
use crate::caller::{Access, StateIsOpen, identify_token};
use crate::request_info::RequestId;
use crate::request_metrics::SuccessSeries;
use crate::shell::Shell;
use crate::{Caller, Failure, KnownUser, StateReads, metrics_response, own_metrics};

/// A handle to the shell of a running service.
#[derive(Clone)]
pub struct SharedShell {
    pub(crate) shell: Arc<Shell>,
    pub(crate) state_reads: StateReads,
}

impl SharedShell {
    /// Returns the holder of a token, who is the administrator or a user and never a service.
    ///
    /// # Errors
    /// `unauthenticated` for an invalid token, `not_ready` while the users are unknown.
    pub async fn identify(&self, token: &[u8]) -> Result<(Caller, Option<KnownUser>), Failure> {
        let context = &self.shell.context;
        let arrived = Instant::now();
        let identify =
            || identify_token(Some(token), arrived, context.secrets(), context.find_user());
        let identity = identify();
        if identity.is_err()
            && let Some(refreshed) = context.refresh_keys_for(token)
        {
            refreshed.await;
            return identify();
        }
        identity
    }

    /// Returns true if `caller` may read the cluster's state on a port that listens at this address.
    #[must_use]
    pub fn may_observe(&self, caller: Caller, listens_at: IpAddr) -> bool {
        Access::Observer.admit(caller, StateIsOpen(self.state_reads.open(listens_at))).is_ok()
    }

    /// Returns an empty share of the budget for request bodies.
    #[must_use]
    pub fn body_share(&self) -> Share {
        self.shell.budget.share()
    }

    /// Returns the span of a user's request, which is disabled unless the request is traced.
    #[must_use]
    pub fn span(&self, request: &Parts, route: &str) -> Span {
        let runtime = self.shell.context.runtime();
        if !plinth_telemetry::is_traced(&request.headers, Sampling::Share, || runtime.random_u64())
        {
            return Span::none();
        }
        let id = RequestId::of(&request.headers, runtime);
        self.shell.span(&request.method, &request.headers, route, id.as_str(), false)
    }

    /// Counts a response to a POST. `successes` caches the series of `route`, and must be used for no other.
    pub fn count(
        &self,
        route: &str,
        successes: &SuccessSeries,
        status: StatusCode,
        took: Duration,
    ) {
        self.shell.metrics.observe(&Method::POST, route, Some(successes), status, took);
    }

    /// Returns the response to `GET /metrics`, which anyone may read.
    pub async fn scrape(&self) -> http::Response<String> {
        metrics_response(own_metrics(&self.shell.context).await)
    }

    /// Returns the number of connections that count against the limit of the service's own port.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shell.context.connections().count()
    }

    /// Writes a POST to the audit log: a refusal if `status` is 401 or 403, and otherwise an administrative act.
    pub fn audit(
        &self,
        route: &'static str,
        from: SocketAddr,
        identity: Option<&(Caller, Option<KnownUser>)>,
        status: StatusCode,
    ) {
        let (caller, user) = identity.map(|(caller, user)| (*caller, user.as_ref())).unzip();
        self.shell.audit.note(&Asked::post(route, from), caller, user.flatten(), status, "");
    }
}
