//! The certificates of a cluster that has an authority of its own, and the authorities that commands trust.
//!
//! | path | what |
//! |---|---|
//! | `ca.pem` | the authority's certificate: `curl --cacert`, `plinth --ca` |
//! | `ca-key.pem` | its key, which only issues certificates; no node needs it |
//! | `NODE/` | what the node needs: `ca.pem`, `cert.pem`, `key.pem` |

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use plinth_runtime::Runtime;
use plinth_tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, Callers, ClientConfig, Credentials, Issued, KEY_FILE,
    Trust,
};
use plinth_types::{ClusterId, NodeId};

use crate::up::prepare::make_directory;
use crate::{data_dir, endpoints};

/// The authority's key.
const CA_KEY_FILE: &str = "ca-key.pem";
/// The names under which a node is reached from its own machine.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Makes what is missing: an authority, and a certificate for each node with these names beside its own.
///
/// # Errors
/// A file can't be written, or a name is none.
pub(crate) fn make(
    directory: &Path,
    cluster: ClusterId,
    nodes: &[NodeId],
    names: &[String],
    runtime: &Runtime,
) -> anyhow::Result<()> {
    make_directory(directory)?;
    let (ca, ca_key) = (directory.join(CA_FILE), directory.join(CA_KEY_FILE));
    let cluster = cluster.to_string();
    if !ca.exists() {
        let Issued { certificate, key } = Authority::new(&cluster, runtime)?.certificate()?;
        write(&ca_key, &key)?;
        write(&ca, &certificate)?;
    }
    let missing = |node: &&NodeId| !directory.join(node.as_str()).join(CERTIFICATE_FILE).exists();
    let missing: Vec<&NodeId> = nodes.iter().filter(missing).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let key = std::fs::read_to_string(&ca_key).with_context(|| {
        let shown = ca_key.display();
        format!("{shown} is needed for a certificate of {}, and can't be read", missing[0])
    })?;
    let authority = Authority::from_key(&cluster, &key, runtime)?;
    for node in missing {
        let own = directory.join(node.as_str());
        make_directory(&own)?;
        let mut all: Vec<String> = LOCAL_NAMES.map(str::to_owned).into();
        all.push(node.to_string());
        all.extend(names.iter().cloned());
        let Issued { certificate, key } =
            authority.issue(node.as_str(), &all).with_context(|| {
                format!("one of these can't stand in a certificate: {}", all.join(", "))
            })?;
        std::fs::copy(&ca, own.join(CA_FILE))?;
        write(&own.join(KEY_FILE), &key)?;
        // Last: where it is, the others are.
        write(&own.join(CERTIFICATE_FILE), &certificate)?;
    }
    Ok(())
}

/// Writes a file that only its owner reads, whole or not at all.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let aside = path.with_extension("new");
    let write = || {
        let mut options = OpenOptions::new();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&aside)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&aside, path)
    };
    write().with_context(|| format!("{} can't be written", path.display()))
}

/// The directory of a node's certificate, where either that or the one of all nodes is named. Without a node any will
/// do: a command proves by it that it runs on a node.
pub(crate) fn of_node(directory: &Path, node: Option<&NodeId>) -> PathBuf {
    let has_one = |path: &Path| path.join(CERTIFICATE_FILE).exists();
    if has_one(directory) {
        return directory.to_owned();
    }
    if let Some(node) = node {
        return directory.join(node.as_str());
    }
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut nodes: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    nodes.sort();
    nodes.into_iter().find(|path| has_one(path)).unwrap_or_else(|| directory.to_owned())
}

/// What a command connects with that proves itself as a node does.
///
/// # Errors
/// The certificate can't be used.
pub(crate) fn as_node(directory: &Path) -> anyhow::Result<ClientConfig> {
    Ok(Credentials::read(&of_node(directory, None), Callers::Anyone)?.client_config())
}

/// What a command connects with to these base URLs. Without a file it trusts the authority of a cluster on this machine,
/// where that is meant, else the system's authorities.
///
/// # Errors
/// The file can't be used.
pub(crate) fn trusting(ca: Option<&Path>, bases: &[String]) -> anyhow::Result<ClientConfig> {
    if let Some(ca) = ca {
        let shown = ca.display();
        let pem = std::fs::read(ca).with_context(|| format!("--ca {shown} can't be read"))?;
        return Trust::Authorities(&pem).config().with_context(|| format!("--ca {shown}"));
    }
    let mut encrypted = bases.iter().filter(|base| base.starts_with("https://")).peekable();
    if encrypted.peek().is_none() {
        return Ok(Trust::Nobody.config()?);
    }
    let own = data_dir::authority(&data_dir::meant(None)).and_then(|path| std::fs::read(path).ok());
    match own.filter(|_| encrypted.all(|base| endpoints::is_loopback(base))) {
        Some(pem) => Ok(Trust::Authorities(&pem).config()?),
        None => Ok(Trust::System.config()?),
    }
}

/// Refuses a directory that a node can't use.
///
/// # Errors
/// What is wrong with it, and what to do.
pub(crate) fn check(directory: &Path) -> anyhow::Result<()> {
    let shown = directory.display();
    ensure!(directory.is_dir(), "--tls-dir {shown} is no directory: `plinth init --tls` makes one");
    Credentials::read(directory, Callers::Anyone).map(drop).with_context(|| {
        format!("--tls-dir {shown} can't be used: it must have {CA_FILE}, {CERTIFICATE_FILE} and {KEY_FILE}")
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn what_is_there_is_kept_and_another_node_gets_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tls");
        let nodes: Vec<NodeId> = ["node-1", "node-2"].map(|node| node.parse().unwrap()).into();
        let make = |nodes: &[NodeId], names: &[String]| {
            make(&path, ClusterId(7), nodes, names, &Runtime::real())
        };
        make(&nodes[..1], &[]).unwrap();
        let first = std::fs::read(path.join("node-1/cert.pem")).unwrap();
        make(&nodes, &["db.example".to_owned()]).unwrap();
        assert_eq!(std::fs::read(path.join("node-1/cert.pem")).unwrap(), first);
        for node in &nodes {
            check(&of_node(&path, Some(node))).unwrap();
        }
        assert_eq!(of_node(&path, None), path.join("node-1"));
        assert_eq!(of_node(&path.join("node-2"), Some(&nodes[0])), path.join("node-2"));
        for secret in ["ca-key.pem", "node-1/key.pem"] {
            let mode = std::fs::metadata(path.join(secret)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{secret}");
        }
        assert!(check(&path).is_err());
        as_node(&path).unwrap();
    }
}
