//! Decides which certificates of etcd's clients this gateway accepts, from its own files and from the configuration.
//!
//! | part | in force here | reported to the configuration |
//! |---|---|---|
//! | authorities | an administrator's, or else those of `--etcd-client-ca`, or else those that another gateway has reported | at the start, and when the file changes |
//! | revoked certificates | those of `--etcd-client-crl` and those of the configuration | whenever the configuration lacks one |
//!
//! Authorities are not reported merely because they differ, or two nodes would take turns during a rotation. A report
//! waits while the cluster is a standby, which copies its primary's settings.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use plinth_access::known_config::KnownConfig;
use plinth_api::ErrorCode;
use plinth_api::client_trust::{CHANGE_CLIENT_TRUST, ChangeClientTrust};
use plinth_service::Failure;
use plinth_system_config::{ClientTrust, ClientTrustChange, Stamp, SystemConfig};
use plinth_tls::{ClientFiles, ClientPolicy, CredentialsError, UserAcceptor};
use plinth_types::ServiceRef;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::coordinators::CHANGE;
use super::observer::Observer;

/// The TLS of the port for etcd's API.
#[derive(Clone)]
pub struct EtcdTls {
    /// Performs the handshakes. It begins with the policy of `files`.
    pub acceptor: Arc<UserAcceptor>,
    /// The files of `--etcd-client-ca` and `--etcd-client-crl`.
    pub files: ClientFiles,
}

/// The pause between two reads of the files, and between two reports.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a handshake waits for a starting gateway's configuration. Probes must succeed without one.
const CONFIG_WAIT: Duration = Duration::from_millis(500);

/// The acceptor of etcd's port, whose policy follows the files and the configuration.
#[derive(Clone)]
pub struct ClientCertificates {
    /// Performs the handshakes, with the current policy.
    pub acceptor: Arc<UserAcceptor>,
    /// True if the acceptor asks for certificates even without a configuration.
    has_own_authorities: bool,
    /// The last configuration that the acceptor's policy follows.
    enforced: watch::Receiver<Option<Stamp>>,
}

impl ClientCertificates {
    /// Follows both sources until the gateway stops.
    pub fn start(
        observer: &Arc<Observer>,
        config: KnownConfig,
        tls: EtcdTls,
    ) -> ClientCertificates {
        let acceptor = Arc::clone(&tls.acceptor);
        let (local, local_changes) = watch::channel(acceptor.policy());
        let (inform, enforced) = watch::channel(None);
        let has_own_authorities = tls.files.authorities.is_some();

        let scope = observer.context.scope();
        let enforcing = enforce(Arc::clone(&acceptor), config.clone(), local_changes, inform);
        drop(scope.spawn("enforcing the policy for client certificates", enforcing));
        if has_own_authorities || tls.files.revoked.is_some() {
            let reporting = report(Arc::clone(observer), config, local.subscribe());
            drop(scope.spawn("reporting the files for client certificates", reporting));
            drop(scope.spawn("reading the files for client certificates", reread(tls, local)));
        }
        ClientCertificates { acceptor, has_own_authorities, enforced }
    }

    /// Waits briefly for the configuration. A client that connects without it is not asked for its certificate. Its calls wait
    /// for the configuration too, and its connection is closed if that has an authority.
    pub async fn until_informed(&mut self) {
        if !self.has_own_authorities {
            _ = timeout(CONFIG_WAIT, self.enforced.wait_for(Option::is_some)).await;
        }
    }

    /// Waits until the acceptor follows a configuration that this gateway already knows, or a later one.
    pub async fn until_enforced(&self, stamp: Stamp) {
        if *self.enforced.borrow() < Some(stamp) {
            // An error means that the gateway is stopping.
            _ = self.enforced.clone().wait_for(|enforced| *enforced >= Some(stamp)).await;
        }
    }
}

/// Logs a problem that persists only once.
#[derive(Default)]
struct LastWarning(Option<String>);

impl LastWarning {
    fn update(&mut self, problem: Option<String>) {
        if let Some(text) = &problem
            && problem != self.0
        {
            tracing::warn!(target: crate::LOG_TARGET, "{text}");
        }
        self.0 = problem;
    }

    /// Takes the new contents of a flag's file, unless they are unusable.
    fn take<T>(&mut self, flag: &str, read: Result<T, CredentialsError>, contents: &mut T) {
        let problem = read.map(|read| *contents = read).err();
        self.update(problem.map(|error| {
            format!("refused the new file of {flag}, and kept its previous contents: {error}")
        }));
    }
}

/// Reads the files again and again. A damaged file does not hold up the other one.
async fn reread(tls: EtcdTls, local: watch::Sender<ClientPolicy>) {
    let mut authorities_warning = LastWarning::default();
    let mut revoked_warning = LastWarning::default();
    loop {
        sleep(PAUSE).await;
        let mut policy = local.borrow().clone();

        let authorities = tls.files.read_authorities();
        let checked =
            authorities.and_then(|all| tls.acceptor.check_authorities(&all).map(|()| all));
        authorities_warning.take("--etcd-client-ca", checked, &mut policy.authorities);
        revoked_warning.take("--etcd-client-crl", tls.files.read_revoked(), &mut policy.revoked);

        if policy != *local.borrow() {
            local.send_replace(policy);
        }
    }
}

async fn enforce(
    acceptor: Arc<UserAcceptor>,
    config: KnownConfig,
    mut local: watch::Receiver<ClientPolicy>,
    inform: watch::Sender<Option<Stamp>>,
) {
    let mut changes = config.changes();
    let mut warning = LastWarning::default();
    loop {
        let topology = config.peek();
        let trust =
            topology.as_ref().and_then(|known| known.live.recorded.config.client_trust.as_ref());
        let files = local.borrow_and_update().clone();
        let policy = combine(&files, trust);

        let is_overruled = !files.authorities.is_empty() && files.authorities != policy.authorities;
        let is_outdated = trust.is_some_and(|trust| trust.authorities != policy.authorities);
        warning.update(match acceptor.enforce(policy) {
            Ok(()) if is_overruled => Some(
                "--etcd-client-ca is ignored, because `plinth certs clients set` has set other authorities".to_owned(),
            ),
            Ok(()) if is_outdated => Some(
                "--etcd-client-ca differs from the authorities that `plinth certs clients` shows; give all nodes the same file".to_owned(),
            ),
            Ok(()) => None,
            Err(error) => {
                // The previous authorities may have been withdrawn, so trust none. That cannot fail.
                _ = acceptor.enforce(ClientPolicy::default());
                Some(format!("this gateway accepts no certificates of etcd's clients: {error}"))
            }
        });
        let stamp = topology.map(|known| known.live.recorded.stamp());
        inform.send_modify(|enforced| *enforced = stamp.max(*enforced));

        tokio::select! {
            biased;
            () = changes.next() => {}
            Ok(()) = local.changed() => {}
        }
    }
}

/// Returns the policy in force at a gateway with these files.
fn combine(files: &ClientPolicy, trust: Option<&ClientTrust>) -> ClientPolicy {
    let mut policy = files.clone();
    if let Some(trust) = trust {
        if trust.set_by_administrator || files.authorities.is_empty() {
            policy.authorities.clone_from(&trust.authorities);
        }
        policy.revoked.extend(trust.revoked.iter().cloned());
    }
    policy
}

async fn report(
    observer: Arc<Observer>,
    config: KnownConfig,
    local: watch::Receiver<ClientPolicy>,
) {
    // The authorities of this gateway's file that the configuration has had.
    let mut reported = Vec::new();
    // A report that was refused for its contents, with the settings at that time. It would be refused again.
    let mut refused = None;
    let mut warning = LastWarning::default();
    let mut changes = config.changes();
    while config.peek().is_none() {
        changes.next().await;
    }

    loop {
        let files = local.borrow().clone();
        let attempt = config.peek().and_then(|known| {
            let config = &known.live.recorded.config;
            Some((next_report(config, &files, &mut reported)?, config.client_trust.clone()))
        });

        if let Some((change, _)) = &attempt
            && attempt != refused
        {
            let result = send(&observer, change.clone()).await;
            match &result {
                Ok(()) => reported = files.authorities,
                Err(failure) if is_about_contents(failure) => refused = attempt,
                Err(_) => {}
            }
            warning.update(result.err().map(|failure| {
                let cause = &failure.0.detail;
                format!("the other gateways lack this one's --etcd-client-ca or --etcd-client-crl: {cause}")
            }));
        }
        sleep(PAUSE).await;
    }
}

fn is_about_contents(Failure(problem): &Failure) -> bool {
    matches!(problem.code, ErrorCode::LimitExceeded | ErrorCode::InvalidRequest)
}

fn send(observer: &Observer, change: ClientTrustChange) -> BoxFuture<'_, Result<(), Failure>> {
    let order = ChangeClientTrust { change };
    async move { observer.coordinators.order(&CHANGE_CLIENT_TRUST, &order, CHANGE).await.map(drop) }
        .boxed()
}

/// Returns the report that the configuration needs, if any. Notes in `reported` if it already has the file's authorities.
fn next_report(
    config: &SystemConfig<ServiceRef>,
    files: &ClientPolicy,
    reported: &mut Vec<String>,
) -> Option<ClientTrustChange> {
    if config.backups.standby().is_some() {
        return None;
    }

    let trust = config.client_trust.as_ref();
    if trust.is_some_and(|trust| trust.authorities == files.authorities) {
        reported.clone_from(&files.authorities);
    }
    let has_authorities = !files.authorities.is_empty();
    let (lacks_authorities, lacks_revoked) = match trust {
        Some(trust) => (
            has_authorities && !trust.set_by_administrator && *reported != files.authorities,
            !files.revoked.is_subset(&trust.revoked),
        ),
        None => (has_authorities, false),
    };

    // The parts are sent one after the other, so that a list which is too long does not keep the authorities out.
    if lacks_authorities {
        let authorities = Some(files.authorities.clone());
        Some(ClientTrustChange::Report { authorities, revoked: Default::default() })
    } else if lacks_revoked {
        Some(ClientTrustChange::Report { authorities: None, revoked: files.revoked.clone() })
    } else {
        None
    }
}
