//! One call as its handler sees it, whichever transport carried it.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};

use futures::stream::BoxStream;
use plinth_etcd::{ResponseHeader, Status};
use plinth_service::Context;
use tokio::sync::OwnedSemaphorePermit;

use super::Error;
use crate::access::Credentials;
use crate::execute::{Engine, Reservation, Scoped};
use crate::routes::state::Gateway;
use crate::routes::write_gate::WritePermit;

/// The client's messages on a stream. Reading is cancel-safe. A client may end them and still expect responses.
pub(super) type Requests<T> = BoxStream<'static, Result<T, Error>>;
/// The server's messages on a stream, polled only as fast as the client reads. An error ends the call.
pub(super) type Responses<T> = BoxStream<'static, Result<T, Error>>;

/// Whether a step of a call may commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Read,
    Write,
}

/// The caller and options of one call. Cheap to clone.
#[derive(Clone)]
pub(super) struct Call(Arc<Inner>);

struct Inner {
    gateway: Gateway,
    credentials: Credentials,
    requires_leader: bool,
    reservations: Mutex<Vec<Reservation>>,
}

/// Access to data for one step of a call. It holds one of the gateway's request permits, so drop it before waiting
/// for anything but the cluster.
pub(super) struct Admission<'a> {
    scoped: Scoped<'a>,
    _permit: OwnedSemaphorePermit,
    _write: Option<WritePermit>,
}

impl<'a> Deref for Admission<'a> {
    type Target = Scoped<'a>;

    fn deref(&self) -> &Scoped<'a> {
        &self.scoped
    }
}

impl Call {
    /// Authenticates the caller, and counts one request against the gateway's and the user's limits.
    pub(super) async fn admit(&self, effect: Effect) -> Result<Admission<'_>, Error> {
        let gateway = &self.0.gateway;
        let permit = gateway.request_permit().ok_or(Status::TOO_MANY_REQUESTS)?;
        let write = match effect {
            Effect::Read => None,
            Effect::Write => Some(gateway.write_gate().enter().ok_or(Status::STOPPED)?),
        };
        let gatekeeper = gateway.gatekeeper();
        let principal =
            gatekeeper.authenticate(&self.0.credentials, gateway.config().deadline).await?;
        gatekeeper.throttle(&principal).await?;
        Ok(Admission { scoped: gateway.engine().scoped(principal), _permit: permit, _write: write })
    }

    /// Returns the `header` field of a response.
    pub(super) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 1, member_id: 1, revision, raft_term: 1 })
    }

    /// Keeps `reservation` until the next response message has been sent.
    pub(super) fn keep(&self, reservation: Reservation) {
        if !reservation.is_empty() {
            self.0.reservations.lock().unwrap_or_else(PoisonError::into_inner).push(reservation);
        }
    }

    /// Returns true if the client prefers an error to waiting while the gateway cannot reach the cluster.
    pub(super) fn requires_leader(&self) -> bool {
        self.0.requires_leader
    }

    pub(super) fn engine(&self) -> &Engine {
        self.0.gateway.engine()
    }

    pub(super) fn context(&self) -> &Context {
        self.0.gateway.context()
    }
}
