//! One call as its handler sees it, whichever transport carried it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use plinth_access::gatekeeper::{Credentials, RECENT_CHECK, TokenIdentity};
use plinth_access::guard::AccessGuard;
use plinth_access::principal::Principal;
use plinth_access::rate::Purpose;
use plinth_access::sessions::is_session;
use plinth_access::tenant::Tenant;
use plinth_api::ErrorCode;
use plinth_data::Topology;
use plinth_data::admission::Demand;
use plinth_data::engine::Scoped;
use plinth_data::memory::{Outgoing, Reservation};
use plinth_data::pool::Claim;
use plinth_data::write_queue::PendingWrite;
use plinth_etcd::{Message, ResponseHeader, Status};
use plinth_service::{Author, Caller, Context, Failure, KnownUser, Peer, PeerCertificate};
use plinth_system_config::user_of_etcd_name;
use tokio::time::Instant;

use super::error::Error;
use super::server::Server;
pub(super) use plinth_data::admission::Effect;

/// The term in every header. Patroni rejects a member whose term is below one that it has seen, also after a restore.
pub(super) const RAFT_TERM: u64 = 1;

/// The headers that may carry a token, of which the first counts. JSON clients prefix gRPC's metadata. `Authorization` comes last,
/// because it may be meant for a proxy.
const TOKEN_HEADERS: [&str; 4] =
    ["token", "grpc-metadata-token", "grpc-metadata-authorization", "authorization"];

const RENEWAL_ROUTE: &str = "/v3/lease/keepalive";

/// The client's messages on a stream. Reading is cancel-safe. A client may end them and still expect responses.
pub(super) type Requests<T> = BoxStream<'static, Result<T, Error>>;
/// The server's messages on a stream, polled only as fast as the client reads. An error ends the call.
pub(super) type Responses<T> = BoxStream<'static, Result<T, Error>>;

/// The caller and options of one call. Cheap to clone, and usable after the client has left.
#[derive(Clone)]
pub(super) struct Call(Arc<Inner>);

struct Inner {
    server: Arc<Server>,
    peer: Arc<Peer>,
    /// The method's name in metrics and logs.
    route: &'static str,
    token: Option<HeaderValue>,
    requires_leader: bool,
    /// How long the client waits for the call, if it has said so.
    timeout: Option<Duration>,
    /// The first result of authentication, for the audit log only.
    identity: OnceLock<(Caller, Option<KnownUser>)>,
    /// The result of [`Call::identify`] and its time, until a step takes it.
    arrival: Mutex<Option<(Result<Principal, Error>, Instant)>>,
    /// The tenant until a step has been admitted.
    tenant: OnceLock<Tenant>,
    /// True if the call has already waited for the rate limits of its first step.
    is_throttled: AtomicBool,
    access_guard: AccessGuard,
    reservations: Mutex<Vec<Reservation>>,
    /// Only streams and large responses have this.
    outgoing: OnceLock<Arc<Outgoing>>,
}

impl Call {
    pub(super) fn new(
        server: Arc<Server>,
        peer: Arc<Peer>,
        route: &'static str,
        headers: &HeaderMap,
        timeout: Option<Duration>,
    ) -> Call {
        let mut tokens = TOKEN_HEADERS.iter().filter_map(|name| headers.get(*name));
        let has_leader =
            headers.get("hasleader").or_else(|| headers.get("grpc-metadata-hasleader"));
        Call(Arc::new(Inner {
            server,
            peer,
            route,
            token: tokens.find(|token| !token.is_empty()).cloned(),
            requires_leader: has_leader.is_some_and(|value| value == "true"),
            timeout,
            identity: OnceLock::new(),
            arrival: Mutex::default(),
            tenant: OnceLock::new(),
            is_throttled: AtomicBool::new(false),
            access_guard: AccessGuard::default(),
            reservations: Mutex::default(),
            outgoing: OnceLock::new(),
        }))
    }

    /// Finds the call's tenant before its request is read. If the caller cannot be authenticated at once, its connection is
    /// the tenant for now. The handler reports any error, since some methods need no caller.
    pub(super) async fn identify(&self) {
        // A JWT may start a download of keys, which a second attempt would not share.
        let result = if self.token().is_some_and(plinth_jwt::is_jwt) {
            Some(Box::pin(self.authenticate()).await)
        } else {
            self.authenticate().now_or_never()
        };
        let Some(result) = result else { return };

        if let Ok(principal) = &result {
            self.0.tenant.get_or_init(|| principal.tenant().clone());
        }
        *self.0.arrival.lock() = Some((result, Instant::now()));
    }

    /// Returns the result of [`Call::identify`] once, if it is recent.
    fn take_arrival(&self) -> Option<Result<Principal, Error>> {
        let (result, at) = self.0.arrival.lock().take()?;
        (at.elapsed() < RECENT_CHECK).then_some(result)
    }

    /// Returns the party to which the call's memory and bytes are charged.
    pub(super) fn tenant(&self) -> &Tenant {
        if let Some(principal) = self.access_guard().admitted() {
            return principal.tenant();
        }
        let tenants = self.server().gateway.gatekeeper.tenants();
        self.0.tenant.get_or_init(|| tenants.of(None, Some(self.peer().address)))
    }

    /// Waits for the rate limits of the call's first step, while the call holds no permit and no memory yet.
    pub(super) async fn throttle_in_advance(&self) -> Result<(), Failure> {
        if self.tenant().is_user() {
            self.pace(self.tenant()).await?;
            self.0.is_throttled.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Counts one request of the principal, and waits for its rate limits.
    pub(super) async fn throttle(&self, principal: &Principal) -> Result<(), Failure> {
        self.pace(principal.tenant()).await
    }

    async fn pace(&self, tenant: &Tenant) -> Result<(), Failure> {
        let Some(purpose) = self.unless_throttled(Purpose::Ordinary) else { return Ok(()) };
        self.server().gateway.engine.admissions().pace(tenant, purpose, self.timeout()).await
    }

    /// Returns `None` for the one step that has waited for its rate limits in advance.
    fn unless_throttled(&self, purpose: Purpose) -> Option<Purpose> {
        (!self.0.is_throttled.swap(false, Ordering::Relaxed)).then_some(purpose)
    }

    fn demand(&self, purpose: Purpose, effect: Effect) -> Demand {
        // Other clients may hold all permits, and renewals wait in a bounded queue of their own.
        let needs_permit = purpose != Purpose::Renewal;
        let purpose = self.unless_throttled(purpose);
        Demand { purpose, effect, needs_permit, timeout: self.timeout() }
    }

    /// Admits one step of the call, and then authenticates the caller. The result holds one of the
    /// gateway's request permits, so drop it before waiting for anything but the cluster.
    pub(super) async fn admit(&self, effect: Effect) -> Result<Scoped<'_>, Error> {
        self.begin_step(self.demand(Purpose::Ordinary, effect)).await
    }

    /// As [`Call::admit`], for a renewal of leases, which holds no permit.
    pub(super) async fn admit_renewal(&self, effect: Effect) -> Result<Scoped<'_>, Error> {
        self.begin_step(self.demand(Purpose::Renewal, effect)).await
    }

    /// As [`Call::admit`], for a read that counts against the rate limit of `purpose`.
    pub(super) async fn admit_read(&self, purpose: Purpose) -> Result<Scoped<'_>, Error> {
        self.begin_step(self.demand(purpose, Effect::Read)).await
    }

    /// Checks the caller again for a further part of a long response.
    pub(super) async fn admit_continuation(&self) -> Result<Scoped<'_>, Error> {
        self.begin_step(Demand::CONTINUATION).await
    }

    async fn begin_step(&self, demand: Demand) -> Result<Scoped<'_>, Error> {
        let engine = &self.server().gateway.engine;
        let admission = engine.admissions().admit(self.tenant(), demand).await?;
        let principal = self.authenticate().await?;
        self.access_guard().admit(&principal);
        Ok(engine.scoped(admission, principal))
    }

    /// As [`Call::admit`], with the rule of [`Call::authenticate_monitor`].
    pub(super) async fn admit_monitor(&self) -> Result<Scoped<'_>, Error> {
        let engine = &self.server().gateway.engine;
        let principal = self.authenticate_monitor().await?;
        let tenant = if principal.tenant().is_user() { principal.tenant() } else { self.tenant() };
        let demand = self.demand(Purpose::Ordinary, Effect::Read);
        let admission = engine.admissions().admit(tenant, demand).await?;
        Ok(engine.scoped(admission, principal))
    }

    /// Authenticates a call that only shows the cluster's state. As in etcd, any user may make it, and so may the holder of
    /// a certificate that names no user, such as a health check.
    pub(super) async fn authenticate_monitor(&self) -> Result<Principal, Error> {
        let gateway = &self.server().gateway;
        match self.authenticate().await {
            Err(error)
                if self.peer().certificate.is_some() && error.has_cause(ErrorCode::Forbidden) =>
            {
                Ok(gateway.gatekeeper.without_grants(gateway.engine.deadline()).await?)
            }
            result => result,
        }
    }

    /// Describes a request of this call to the gateway's queue of writes.
    pub(super) fn pending_write(&self, request: &impl Message) -> PendingWrite {
        let connection = Some(self.peer().address);
        PendingWrite { bytes: request.encoded_len(), connection, timeout: self.timeout() }
    }

    pub(super) fn renews_leases(&self) -> bool {
        self.0.route == RENEWAL_ROUTE
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.0.timeout
    }

    /// Checks the credentials afresh, so that a stream notices a revoked token. A token takes precedence over a
    /// certificate, as in etcd.
    pub(super) async fn authenticate(&self) -> Result<Principal, Error> {
        if let Some(result) = self.take_arrival() {
            return result;
        }
        let principal = self.check_credentials().await?;
        Ok(self.server().gateway.gatekeeper.assign_tenant(principal, Some(self.peer().address)))
    }

    async fn check_credentials(&self) -> Result<Principal, Error> {
        let (server, Inner { peer, identity, .. }) = (self.server(), &*self.0);
        let (gatekeeper, within) = (&server.gateway.gatekeeper, server.gateway.engine.deadline());
        let certificate_name = peer.certificate.as_ref().map(|certificate| &certificate.name);
        if let Some(certificate) = &peer.certificate {
            self.check_certificate(certificate).await?;
        }

        let (proven, unchecked) = match self.identify_token().await? {
            TokenIdentity::Proven(caller, user) => (Some((caller, user)), None),
            TokenIdentity::Unchecked(user) => (None, user),
        };

        let (caller, user) = match (proven, certificate_name) {
            (Some(proven), _) => proven,
            (None, Some(name)) => {
                identity.get_or_init(|| (Caller::User, named(name)));
                let principal = gatekeeper.authenticate_certificate(name, within).await?;
                return Ok(principal.with_unchecked_user(unchecked));
            }
            (None, None) if self.lacks_certificate().await? => {
                return Err(Status::USER_EMPTY.into());
            }
            (None, None) => (Caller::Anonymous, None),
        };
        identity.get_or_init(|| (caller, user.clone()));

        let credentials = Credentials { caller, user, on_behalf_of: None };
        match (gatekeeper.authenticate(&credentials, within).await, certificate_name) {
            // A watch falls back to the certificate if authentication is switched off.
            (Ok(principal), Some(name)) => Ok(principal.with_certificate(name)),
            // Clients that have a password authenticate after this error.
            (Err(failure), _) if failure.0.code == ErrorCode::Unauthenticated => {
                Err(Error::caused(Status::USER_EMPTY, failure))
            }
            (result, _) => Ok(result?.with_unchecked_user(unchecked)),
        }
    }

    /// Judges a certificate by the current configuration, which a starting or thawed gateway may have lacked at the handshake.
    async fn check_certificate(&self, certificate: &PeerCertificate) -> Result<(), Error> {
        let stamp = self.topology().await?.live.recorded.stamp();
        if let Some(certificates) = self.server().gateway.client_certificates.as_ref() {
            certificates.until_enforced(stamp).await;
        }

        if (certificate.is_accepted)() {
            return Ok(());
        }
        let cause =
            Failure::new(ErrorCode::Unauthenticated, "the certificate is no longer accepted");
        Err(Error::caused(Status::USER_EMPTY, cause))
    }

    /// Finds the user of the token. The later steps of a call follow the rules of an open watch, in `Gatekeeper::refresh`.
    async fn identify_token(&self) -> Result<TokenIdentity, Error> {
        let Some(token) = self.token() else { return Ok(TokenIdentity::Unchecked(None)) };
        let gateway = &self.server().gateway;
        let earlier = self.access_guard().admitted().and_then(Principal::identified_user);

        if is_session(token) {
            if self.lacks_certificate().await? {
                return Ok(TokenIdentity::Unchecked(None));
            }
            let within = gateway.engine.deadline();
            return Ok(gateway.gatekeeper.find_session(token, earlier, within).await?);
        }

        let failure = match self.server().shell.identify(token).await {
            Ok((caller, user)) => return Ok(TokenIdentity::Proven(caller, user)),
            Err(failure) => failure,
        };

        // A call outlasts its token if the cluster no longer checks users, as after the removal of the last one.
        if earlier.is_some()
            && failure.0.code == ErrorCode::Unauthenticated
            && !self.topology().await?.live.recorded.config.checks_users()
        {
            return Ok(TokenIdentity::Unchecked(earlier.cloned()));
        }
        Err(failure.into())
    }

    /// Returns true if the call began without a user while none was needed, and one is needed now.
    pub(super) fn needs_login(&self) -> bool {
        let Some(admitted) = self.access_guard().admitted() else { return false };
        self.server().gateway.gatekeeper.needs_login(admitted)
    }

    /// Returns true if this gateway or the cluster has an authority for clients, and the caller has no certificate. etcd then
    /// requires one beside a password, so a password that was moved from there must not be enough.
    pub(super) async fn lacks_certificate(&self) -> Result<bool, Error> {
        if self.peer().certificate.is_some() {
            return Ok(false);
        }
        Ok(self.server().requires_credentials
            || self.topology().await?.live.recorded.config.client_trust.is_some())
    }

    /// Notes the name with which the caller logs in, for the audit log.
    pub(super) fn claim_name(&self, name: &str) {
        self.0.identity.get_or_init(|| (Caller::Anonymous, named(name)));
    }

    /// Writes `error` to the audit log if it refuses the caller. An error that ends the call is written without this.
    pub(super) fn audit(&self, error: &Error) {
        if let Some(status) = error.refusal() {
            self.audit_status(status);
        }
    }

    /// Writes the call to the audit log as an administrative act that was accepted.
    pub(super) fn audit_act(&self) {
        self.audit_status(StatusCode::OK);
    }

    fn audit_status(&self, status: StatusCode) {
        let Inner { peer, route, identity, .. } = &*self.0;
        self.server().shell.audit(route, peer.address, identity.get(), status);
    }

    /// Describes the authenticated caller for the history of events.
    pub(super) fn author(&self) -> Author {
        let (caller, user) = self.0.identity.get().cloned().unwrap_or((Caller::Anonymous, None));
        Author::at(self.peer().address.ip(), caller, user.as_ref())
    }

    /// Returns the topology, waiting for it if the gateway has just started.
    pub(super) async fn topology(&self) -> Result<Arc<Topology>, Error> {
        let gateway = &self.server().gateway;
        Ok(gateway.gatekeeper.topology(gateway.engine.deadline()).await?)
    }

    /// Returns the `header` field of a response.
    pub(super) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let Server { cluster_id, member_id, .. } = *self.server();
        Some(ResponseHeader { cluster_id, member_id, revision, raft_term: RAFT_TERM })
    }

    /// Adds the cluster's and the member's identity to a header that has only its revision.
    pub(super) fn complete(&self, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        self.header(header.unwrap_or_default().revision)
    }

    /// Keeps `reservation` for the next response message, until that has been written.
    pub(super) fn keep(&self, reservation: Reservation) {
        if !reservation.is_empty() {
            self.reservations().push(reservation);
        }
    }

    pub(super) fn take_reservations(&self) -> Vec<Reservation> {
        std::mem::take(&mut self.reservations())
    }

    /// Returns the holder of the response's encoded messages.
    pub(super) fn outgoing(&self) -> &Arc<Outgoing> {
        // etcd lets a client leave a stream unread, and the connection may carry all of a program's other calls.
        self.0.outgoing.get_or_init(Outgoing::pausable)
    }

    /// Limits the time for which the response may stay unread, because it holds memory beside its messages.
    pub(super) fn forbid_pauses(&self) {
        debug_assert!(!self.has_outgoing(), "the response has begun");
        self.0.outgoing.get_or_init(Outgoing::new);
    }

    /// Lets the response stay unread until others need its memory, and keeps `permit` until it has been written.
    pub(super) fn allow_pauses(&self, permit: Option<Claim>) {
        debug_assert!(!self.has_outgoing(), "the response has begun");
        self.0.outgoing.get_or_init(|| Outgoing::for_list(permit));
    }

    pub(super) fn has_outgoing(&self) -> bool {
        self.0.outgoing.get().is_some()
    }

    fn reservations(&self) -> MutexGuard<'_, Vec<Reservation>> {
        self.0.reservations.lock()
    }

    /// Returns true if the client prefers an error to waiting while the gateway cannot reach the cluster.
    pub(super) fn requires_leader(&self) -> bool {
        self.0.requires_leader
    }

    pub(super) fn access_guard(&self) -> &AccessGuard {
        &self.0.access_guard
    }

    /// Returns the token as the client sent it, which may be invalid.
    pub(super) fn token(&self) -> Option<&[u8]> {
        let token = self.0.token.as_ref()?.as_bytes();
        Some(token.strip_prefix(b"Bearer ").unwrap_or(token))
    }

    pub(super) fn has_token(&self) -> bool {
        self.0.token.is_some()
    }

    pub(super) fn peer(&self) -> &Peer {
        &self.0.peer
    }

    pub(super) fn server(&self) -> &Server {
        &self.0.server
    }

    pub(super) fn context(&self) -> &Context {
        &self.server().gateway.context
    }
}

/// Describes the holder of a certificate or a password to the audit log.
fn named(name: &str) -> Option<KnownUser> {
    user_of_etcd_name(name).map(KnownUser::unproven)
}
