//! The paths and addresses of a cluster on this machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use plinth_api::HEADER_CLUSTER;
use plinth_node::cluster_file::ClusterFile;
use plinth_node::etcd::EtcdLaunch;
use plinth_service::Secrets;
use plinth_types::NodeId;

use crate::connection::tls;
use crate::files::data_dir::{self, node_directory};
use crate::flags::GatewayLimitArgs;

/// A cluster on this machine.
#[derive(Clone)]
pub(crate) struct Cluster {
    /// Its directory, absolute.
    pub(crate) data_dir: PathBuf,
    /// Its cluster file.
    pub(crate) file: Arc<ClusterFile>,
    /// What proves who calls.
    pub(crate) secrets: Secrets,
    /// The nodes, and where their gateways listen.
    pub(crate) nodes: Vec<(NodeId, u16)>,
    /// Where each node's gateway serves etcd's API; empty if that is off.
    pub(crate) etcd_binds: BTreeMap<NodeId, String>,
    /// The authorities of etcd clients' certificates.
    pub(crate) etcd_client_ca: Option<PathBuf>,
    /// The revocation list of etcd's clients.
    pub(crate) etcd_client_crl: Option<PathBuf>,
    /// The limits of its gateways.
    pub(crate) limits: GatewayLimitArgs,
    /// The directory with the certificates, where it uses TLS.
    pub(crate) tls: Option<PathBuf>,
    /// False if the nodes run in this process, and log to its standard error.
    pub(crate) has_log_files: bool,
}

impl Cluster {
    /// The path of the cluster file.
    #[must_use]
    pub(crate) fn file_path(&self) -> PathBuf {
        data_dir::file_path(&self.data_dir)
    }

    /// The path of the cluster secret.
    #[must_use]
    pub(crate) fn secret_path(&self) -> PathBuf {
        data_dir::secret_path(&self.data_dir)
    }

    /// The path of the administrator's token.
    #[must_use]
    pub(crate) fn token_path(&self) -> PathBuf {
        data_dir::token_path(&self.data_dir)
    }

    /// A node's directory.
    #[must_use]
    pub(crate) fn node_directory(&self, node: &NodeId) -> PathBuf {
        node_directory(&self.data_dir, node)
    }

    /// The base URL of every gateway.
    #[must_use]
    pub(crate) fn gateways(&self) -> Vec<String> {
        self.nodes.iter().map(|(_, port)| self.url(&format!("127.0.0.1:{port}"))).collect()
    }

    /// The URLs of etcd's API, in the order of the gateways.
    #[must_use]
    pub(crate) fn etcd_urls(&self) -> Vec<String> {
        let binds = self.nodes.iter().filter_map(|(node, _)| self.etcd_binds.get(node));
        binds.map(|bind| self.url(bind)).collect()
    }

    /// Returns each node's port for etcd's API, without TLS.
    #[must_use]
    pub(crate) fn plain_etcd_ports(&self) -> BTreeMap<NodeId, EtcdLaunch> {
        let binds = self.etcd_binds.clone().into_iter();
        binds.map(|(node, bind)| (node, EtcdLaunch::plain(bind))).collect()
    }

    /// The base URL of an address.
    #[must_use]
    pub(crate) fn url(&self, address: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Asks its services, and never another cluster's: a process that has taken one of their ports meanwhile refuses.
    ///
    /// # Errors
    /// Its authority can't be read.
    pub(crate) fn client(&self, limit: Duration) -> anyhow::Result<reqwest::Client> {
        let ours = HeaderValue::try_from(self.file.cluster.to_string())?;
        let headers = HeaderMap::from_iter([(HeaderName::from_static(HEADER_CLUSTER), ours)]);
        let ca = data_dir::authority(&self.data_dir).filter(|_| self.tls.is_some());
        let trusted = tls::trusting(ca.as_deref(), &[])?;
        let client = reqwest::Client::builder().no_proxy().default_headers(headers);
        let client = client.redirect(reqwest::redirect::Policy::none());
        Ok(client.tls_backend_preconfigured(trusted).timeout(limit).build()?)
    }
}
