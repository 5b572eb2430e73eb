//! Turns a service's flags into its settings, and reads the files that they name.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use plinth_api::Target;
use plinth_node::cluster_file::ClusterFile;
use plinth_node::etcd::{EtcdLaunch, EtcdTls};
use plinth_node::launch::Launch;
use plinth_node::tls::Tls;
use plinth_service::{Secret, Secrets};
use plinth_tls::{Callers, ClientFiles, UserAcceptor};
use plinth_types::{ServiceKind, ServiceName, ServiceRef, Zone};
use tokio::sync::watch;

use super::addresses::{check_bind, check_encrypted};
use super::{certificate_handover, privacy};
use crate::files::certificates;
use crate::flags::{ANYWHERE, ClusterArgs, EtcdArgs, ServiceArgs};

/// A launch from flags, checked as far as it can be without doing anything.
///
/// # Errors
/// What is wrong with the flags or the files they name, and what to do.
pub(crate) fn launch(
    kind: ServiceKind,
    args: &ServiceArgs,
    etcd: &EtcdArgs,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<Launch> {
    let service = service_of(kind, args)?;
    let path = args.cluster.cluster_file.as_deref().context("--cluster-file is required")?;
    let cluster = ClusterFile::read(path)?;
    let is_told = args.bind != ANYWHERE;
    let is_named = kind != ServiceKind::Coordinator || cluster.address_of(&service).is_some();
    ensure!(
        is_named || is_told,
        "the cluster file {} does not name {service} among its coordinators: set its address with --bind and --advertise and add it with `plinth members add`, or start one that the file lists",
        path.display()
    );
    let secrets = read_secrets(&args.cluster)?;
    let bind = match (kind, cluster.address_of(&service)) {
        // A coordinator answers where the cluster file says, unless told otherwise.
        (ServiceKind::Coordinator, Some(address)) if !is_told => address,
        _ => args.bind.clone(),
    };
    check_bind("--bind", &bind, secrets.cluster.is_some(), args.cluster.insecure)?;
    if cluster.requires_tls {
        check_encrypted(&args.cluster, [("--bind", Some(&*bind)), ("--etcd-bind", etcd.bind())])?;
    }
    let tls = read_tls(&service, &args.cluster)?;
    let directory = match &args.data_dir {
        Some(directory) => {
            check_directory(directory)?;
            privacy::close_directory(directory)?;
            directory.clone()
        }
        None if kind.is_durable() => {
            bail!("a {kind} keeps its data in a directory: name it with --data-dir")
        }
        None => PathBuf::new(),
    };
    Ok(Launch {
        zone: args.zone.clone().unwrap_or_else(|| Zone::of_node(&service.node)),
        service,
        bind,
        ports: args.worker_ports.clone(),
        advertise: args.advertise.clone(),
        directory,
        foreman: args.foreman.as_deref().map(Target::address),
        cluster: Arc::new(cluster),
        secrets,
        state_reads: args.cluster.state_reads.into(),
        insecure: args.cluster.insecure,
        etcd: etcd_launch(etcd, &args.cluster, tls.as_ref())?,
        tls,
        no_links: args.no_links,
        traces: args.telemetry.trace_ui(),
        stop,
    })
}

/// Returns the settings of etcd's port, or `None` if the flags leave it off.
pub(crate) fn etcd_launch(
    args: &EtcdArgs,
    cluster: &ClusterArgs,
    tls: Option<&Tls>,
) -> anyhow::Result<Option<EtcdLaunch>> {
    let Some(bind) = args.bind() else { return Ok(None) };
    check_bind("--etcd-bind", bind, cluster.secret_file.is_some(), cluster.insecure)?;
    let authority = args.etcd_client_ca.as_deref();
    ensure!(authority.is_none() || tls.is_some(), "--etcd-client-ca needs TLS; set --tls-dir too");
    // Without a secret, any token would be the administrator's.
    ensure!(
        authority.is_none() || cluster.secret_file.is_some(),
        "--etcd-client-ca needs a cluster with a secret; set --secret-file too"
    );
    ensure!(
        args.etcd_client_crl.is_none() || tls.is_some(),
        "--etcd-client-crl needs TLS; set --tls-dir too"
    );

    let files = ClientFiles {
        authorities: args.etcd_client_ca.clone(),
        revoked: args.etcd_client_crl.clone(),
    };
    let etcd_tls = |tls: &Tls| {
        let policy = certificates::client_policy(&files)?;
        let acceptor = UserAcceptor::new(tls.credentials.clone(), tls.plaintext, policy)
            .context("--etcd-client-ca cannot be used")?;
        anyhow::Ok(EtcdTls { acceptor: Arc::new(acceptor), files })
    };
    Ok(Some(EtcdLaunch {
        bind: bind.to_owned(),
        advertise: args.etcd_advertise.clone(),
        tls: tls.map(etcd_tls).transpose()?,
        requires_credentials: authority.is_some(),
    }))
}

/// Returns the service that flags name.
pub(crate) fn service_of(kind: ServiceKind, args: &ServiceArgs) -> anyhow::Result<ServiceRef> {
    let name = args.name.unwrap_or(ServiceName::new(kind, args.number));
    ensure!(
        name.kind == kind,
        "--name {name} is not the name of a {kind}: call it {kind}-{}",
        name.number
    );
    Ok(ServiceRef::new(name, args.node.clone().context("--node is required")?))
}

/// Reads the certificate that flags name.
pub(crate) fn read_tls(service: &ServiceRef, args: &ClusterArgs) -> anyhow::Result<Option<Tls>> {
    let tls = args.tls_dir.as_deref().map(|directory| {
        let directory = certificates::of_node(directory, Some(&service.node));
        // Users and operators reach gateways and coordinators, and authenticate with tokens.
        let callers = match service.kind() {
            ServiceKind::Gateway | ServiceKind::Coordinator => Callers::Anyone,
            _ => Callers::Services,
        };
        let inherited = args.tls_inherited.as_deref();
        let credentials = certificate_handover::load(&directory, inherited, callers)?;
        anyhow::Ok(Tls { credentials, plaintext: args.plaintext.into() })
    });
    tls.transpose()
}

/// Reads the secrets that flags name.
pub(crate) fn read_secrets(args: &ClusterArgs) -> anyhow::Result<Secrets> {
    let read = |path: &Option<PathBuf>| path.as_deref().map(Secret::from_file).transpose();
    Ok(Secrets { cluster: read(&args.secret_file)?, administrator: read(&args.admin_token_file)? })
}

/// Refuses to found a cluster that asks for credentials without a secret, because any caller could pass for a service.
pub(crate) fn check_protectable(looks_closed: bool, secrets: &Secrets) -> anyhow::Result<()> {
    ensure!(
        !looks_closed || secrets.cluster.is_some(),
        "credentials would protect nothing without a secret: add --secret-file and --admin-token-file"
    );
    Ok(())
}

/// Refuses a directory that is none, or that can't be written or made.
pub(crate) fn check_directory(directory: &Path) -> anyhow::Result<()> {
    let existing = directory.ancestors().find(|path| path.exists());
    // A relative path whose first part is missing would be made here.
    let existing = existing.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let refused =
        || format!("--data-dir {} can't be used; name a writable directory", directory.display());
    ensure!(existing.is_dir(), "{}: {} is a file", refused(), existing.display());
    rustix::fs::access(existing, rustix::fs::Access::WRITE_OK).with_context(refused)
}
