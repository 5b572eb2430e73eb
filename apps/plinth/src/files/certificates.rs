//! The `tls` directory of a cluster that has its own certificate authority.
//!
//! | path | contents |
//! |---|---|
//! | `ca.pem` | the authority's certificate, for `curl --cacert` and `plinth --ca` |
//! | `ca-key.pem` | its key, which only issues certificates; no node needs it |
//! | `NAME/` | the files of one node or client: `ca.pem`, `cert.pem`, `key.pem` |

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use plinth_node::cluster_file::ClusterFile;
use plinth_runtime::{Runtime, read_user_text};
use plinth_tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, ClientFiles, ClientPolicy, Issued, KEY_FILE, MAX_DAYS,
    PemFiles, Role, has_certificate, is_host, validate,
};
use plinth_types::{ClusterId, NodeId};

use super::data_dir::make_directory;

const CA_KEY_FILE: &str = "ca-key.pem";
/// The names at which a node is reached from its own machine.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Creates the authority and the nodes' certificates, unless they exist.
pub(crate) fn make(
    directory: &Path,
    cluster: Option<&ClusterFile>,
    nodes: &[NodeId],
    names: &[String],
    runtime: &Runtime,
) -> anyhow::Result<()> {
    make_directory(directory)?;
    if !directory.join(CA_FILE).exists() {
        // The id only makes the name of the authority unique.
        let id = cluster.map_or_else(|| ClusterId(runtime.random_u128()), |file| file.cluster);
        let authority = Authority::new(&id.to_string(), runtime)?;
        let Issued { certificate, key } = authority.certificate()?;
        write(&directory.join(CA_KEY_FILE), &key)?;
        write(&directory.join(CA_FILE), &certificate)?;
    }
    for node in nodes.iter().filter(|node| !has_certificate(&directory.join(node.as_str()))) {
        let signer = Signer::open(directory, None, cluster.cloned(), runtime)?;
        signer.sign(node, Role::Node, names, MAX_DAYS)?.install()?;
    }
    Ok(())
}

/// Issues certificates into a `tls` directory.
pub(crate) struct Signer {
    directory: PathBuf,
    authority: Authority,
    bundle: String,
    cluster: Option<ClusterFile>,
}

/// A validated certificate that has not been written yet.
pub(crate) struct PendingCertificate {
    pub(crate) directory: PathBuf,
    bundle: String,
    issued: Issued,
}

impl Signer {
    /// Opens the directory's authority. The cluster file, if there is one, supplies the addresses of nodes.
    pub(crate) fn open(
        directory: &Path,
        key: Option<&Path>,
        cluster: Option<ClusterFile>,
        runtime: &Runtime,
    ) -> anyhow::Result<Signer> {
        let bundle = read_user_text(directory.join(CA_FILE)).with_context(|| {
            format!(
                "{} has no certificate authority; name the cluster's directory with --dir, or create one with `plinth init --tls`",
                directory.display()
            )
        })?;
        let key_path = key.map_or_else(|| directory.join(CA_KEY_FILE), Path::to_owned);
        let key = read_user_text(&key_path).with_context(|| {
            format!(
                "the authority's key {} can't be read; restore it, or give its path to `plinth certs` with --ca-key",
                key_path.display()
            )
        })?;
        let authority = Authority::open(&bundle, &key, runtime)
            .with_context(|| format!("{} can't issue certificates", key_path.display()))?;
        Ok(Signer { directory: directory.to_owned(), authority, bundle, cluster })
    }

    pub(crate) fn sign(
        &self,
        holder: &NodeId,
        role: Role,
        names: &[String],
        days: u32,
    ) -> anyhow::Result<PendingCertificate> {
        let names = [&self.known_names(holder), names].concat();
        let issued = self.authority.sign(holder.as_str(), role, &names, days)?;
        let directory = self.directory.join(holder.as_str());
        // Keep the holder's own bundle: it has a second authority while one is being replaced.
        let bundle = read_user_text(directory.join(CA_FILE));
        let bundle = bundle.unwrap_or_else(|_| self.bundle.clone());
        let files =
            PemFiles::new(bundle.as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes());
        validate(&files, role)
            .with_context(|| format!("the new certificate of {holder} would not be usable"))?;
        Ok(PendingCertificate { directory, bundle, issued })
    }

    /// Returns loopback, the node's name, and the hosts of its coordinators.
    fn known_names(&self, node: &NodeId) -> Vec<String> {
        let coordinators = self.cluster.iter().flat_map(|cluster| &cluster.coordinators);
        let hosts = coordinators.filter(|entry| entry.service.node == *node).map(|entry| {
            let address = entry.address();
            let host = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
            host.trim_matches(['[', ']']).to_owned()
        });
        let names = LOCAL_NAMES.map(str::to_owned).into_iter().chain([node.to_string()]);
        names.chain(hosts).filter(|name| is_host(name)).collect()
    }
}

impl PendingCertificate {
    pub(crate) fn install(&self) -> anyhow::Result<()> {
        make_directory(&self.directory)?;
        if !self.directory.join(CA_FILE).exists() {
            write(&self.directory.join(CA_FILE), &self.bundle)?;
        }
        write(&self.directory.join(KEY_FILE), &self.issued.key)?;
        // The certificate comes last, because its presence marks the directory as complete.
        write(&self.directory.join(CERTIFICATE_FILE), &self.issued.certificate)
    }
}

/// Writes a file atomically. A new file is private. A replaced one keeps its owner and mode, or a renewal run by root
/// would lock the service's user out.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let aside = path.with_extension("new");
    let write = || {
        let mut options = OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&aside)?;
        if let Ok(replaced) = std::fs::metadata(path) {
            fchown(&file, Some(replaced.uid()), Some(replaced.gid()))?;
            file.set_permissions(replaced.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&aside, path)
    };
    write().with_context(|| format!("{} can't be written", path.display()))
}

/// Lists the nodes and clients that have a certificate below `directory`, by name.
pub(crate) fn holders(directory: &Path) -> Vec<NodeId> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| has_certificate(&entry.path()));
    let mut holders: Vec<NodeId> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    holders.sort();
    holders
}

/// Resolves `--tls-dir`, which names either one node's directory or the directory of all nodes. Without a node, any
/// certificate will do.
pub(crate) fn of_node(directory: &Path, node: Option<&NodeId>) -> PathBuf {
    if has_certificate(directory) {
        return directory.to_owned();
    }
    let holder = node.cloned().or_else(|| holders(directory).into_iter().next());
    holder.map_or_else(|| directory.to_owned(), |holder| directory.join(holder.as_str()))
}

/// Reads the files of `--etcd-client-ca` and `--etcd-client-crl`.
pub(crate) fn client_policy(files: &ClientFiles) -> anyhow::Result<ClientPolicy> {
    Ok(ClientPolicy {
        authorities: files.read_authorities().context("--etcd-client-ca cannot be used")?,
        revoked: files.read_revoked().context("--etcd-client-crl cannot be used")?,
    })
}
