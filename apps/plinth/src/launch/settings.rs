//! What a service is started with, however it is started: as a process from flags, or as a task of
//! a cluster in one process.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use plinth_api::Target;
use plinth_service::{Secret, Secrets, StateReads};
use plinth_tls::Callers;
use plinth_types::{ServiceKind, ServiceName, ServiceRef, Zone};
use tokio::sync::watch;

use super::addresses::check_bind;
use super::certificate_handover;
pub use super::etcd::EtcdLaunch;
use crate::cli::{ANYWHERE, ClusterArgs, EtcdArgs, ServiceArgs};
pub use crate::connection::tls::Tls;
use crate::files::certificates;
use crate::files::cluster_file::ClusterFile;

/// Everything that a service is told at its start.
#[derive(Clone)]
pub struct Launch {
    /// Which service.
    pub service: ServiceRef,
    /// What its node fails together with.
    pub zone: Zone,
    /// Where it listens.
    pub bind: String,
    /// The ports from which to select one if `bind` has port 0.
    pub ports: Option<RangeInclusive<u16>>,
    /// Where others reach it, if not there.
    pub advertise: Option<String>,
    /// Its directory; the node's for a foreman.
    pub directory: PathBuf,
    /// Its node's foreman.
    pub foreman: Option<Target>,
    /// The cluster.
    pub cluster: Arc<ClusterFile>,
    /// What proves who calls.
    pub secrets: Secrets,
    /// Who may read the cluster's state.
    pub state_reads: StateReads,
    /// Whether it was said that others may read along.
    pub insecure: bool,
    /// What its connections are encrypted with; none where they are not.
    pub tls: Option<Tls>,
    /// A gateway's port for etcd's API.
    pub etcd: Option<EtcdLaunch>,
    /// True if it calls other services only by HTTP.
    pub no_links: bool,
    /// Where people look at traces, as far as that is known.
    pub traces: Option<String>,
    /// Becomes true when it is to stop.
    pub stop: watch::Receiver<bool>,
}

impl Launch {
    /// A launch from flags, checked as far as it can be without doing anything.
    ///
    /// # Errors
    /// What is wrong with the flags or the files they name, and what to do.
    pub fn from_args(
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
        let tls = read_tls(&service, &args.cluster)?;
        let directory = match &args.data_dir {
            Some(directory) => {
                check_directory(directory)?;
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
            etcd: EtcdLaunch::from_args(etcd, &args.cluster, tls.as_ref())?,
            tls,
            no_links: args.no_links,
            traces: (args.trace_ui.clone())
                .or_else(|| args.telemetry.otlp.clone().filter(|otlp| shows_traces(otlp))),
            stop,
        })
    }
}

/// Whether traces are shown where they are sent: Plinth's own store has one port for both. 4318 is where OTLP alone is
/// taken.
fn shows_traces(otlp: &str) -> bool {
    !otlp.trim_end_matches('/').ends_with(":4318")
}

/// Returns the service that flags name.
pub(super) fn service_of(kind: ServiceKind, args: &ServiceArgs) -> anyhow::Result<ServiceRef> {
    let name = args.name.unwrap_or(ServiceName::new(kind, args.number));
    ensure!(
        name.kind == kind,
        "--name {name} is not the name of a {kind}: call it {kind}-{}",
        name.number
    );
    Ok(ServiceRef::new(name, args.node.clone().context("--node is required")?))
}

/// Reads the certificate that flags name.
pub(super) fn read_tls(service: &ServiceRef, args: &ClusterArgs) -> anyhow::Result<Option<Tls>> {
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
pub(super) fn read_secrets(args: &ClusterArgs) -> anyhow::Result<Secrets> {
    let read = |path: &Option<PathBuf>| path.as_deref().map(Secret::from_file).transpose();
    Ok(Secrets { cluster: read(&args.secret_file)?, administrator: read(&args.admin_token_file)? })
}

/// Refuses a directory that is none, or that can't be written or made.
pub(super) fn check_directory(directory: &Path) -> anyhow::Result<()> {
    let existing = directory.ancestors().find(|path| path.exists());
    // A relative path whose first part is missing would be made here.
    let existing = existing.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let refused =
        || format!("--data-dir {} can't be used; name a writable directory", directory.display());
    ensure!(existing.is_dir(), "{}: {} is a file", refused(), existing.display());
    rustix::fs::access(existing, rustix::fs::Access::WRITE_OK).with_context(refused)
}
