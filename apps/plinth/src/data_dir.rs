//! The directory of a cluster on this machine: which one is meant, whether its cluster runs, and where that answers.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use plinth_api::HEADER_CLUSTER;
use plinth_api::coordinator::{PROCESSES, ProcessRow, Processes};
use reqwest::blocking::Client;
use rustix::fs::{FlockOperation, flock};

use crate::cli::AskArgs;
use crate::cluster_file::ClusterFile;
use crate::endpoints;
use crate::request::{Refused, Sent, exchange};

/// Where clusters are that nobody has named another directory for: that of `plinth up`, and that of `make up`.
const DEFAULTS: [&str; 2] = ["plinth-data", "data"];

/// How long the coordinators may take to list the processes.
const ANSWER: std::time::Duration = std::time::Duration::from_secs(3);

/// The directory that a command means: the one that is named, or the first default one whose cluster runs, or else
/// the first that has a cluster.
pub(crate) fn meant(named: Option<&Path>) -> PathBuf {
    let first = |is_it: fn(&Path) -> bool| DEFAULTS.iter().map(Path::new).find(|path| is_it(path));
    let meant = named.or_else(|| first(runs)).or_else(|| first(has_cluster));
    meant.unwrap_or(Path::new(DEFAULTS[0])).to_owned()
}

fn has_cluster(data_dir: &Path) -> bool {
    file_path(data_dir).is_file()
}

fn runs(data_dir: &Path) -> bool {
    File::open(pid_path(data_dir)).is_ok_and(|file| !is_free(&file))
}

/// The path of the cluster file.
pub(crate) fn file_path(data_dir: &Path) -> PathBuf {
    data_dir.join("cluster.json")
}

/// The path of the cluster secret.
pub(crate) fn secret_path(data_dir: &Path) -> PathBuf {
    data_dir.join("secret")
}

/// The path of the administrator's token.
pub(crate) fn token_path(data_dir: &Path) -> PathBuf {
    data_dir.join("admin-token")
}

/// Where the certificates of a cluster are that uses TLS.
pub(crate) fn tls_path(data_dir: &Path) -> PathBuf {
    data_dir.join("tls")
}

/// The authority that issues them, where the cluster uses TLS.
pub(crate) fn authority(data_dir: &Path) -> Option<PathBuf> {
    Some(tls_path(data_dir).join(plinth_tls::CA_FILE)).filter(|path| path.is_file())
}

/// The file that the process which runs a cluster holds.
pub(crate) fn pid_path(data_dir: &Path) -> PathBuf {
    data_dir.join("up.pid")
}

/// Whether nobody holds the file. The lock that this takes is let go at once.
pub(crate) fn is_free(file: &File) -> bool {
    let free = flock(file, FlockOperation::NonBlockingLockShared).is_ok();
    if free {
        flock(file, FlockOperation::Unlock).ok();
    }
    free
}

/// What is said of a directory whose cluster runs; none where it does not.
pub(crate) fn running(data_dir: &Path) -> Option<String> {
    let mut file = File::open(pid_path(data_dir)).ok().filter(|file| !is_free(file))?;
    let mut pid = String::new();
    file.read_to_string(&mut pid).unwrap_or_default();
    let mut gateways = processes(data_dir).unwrap_or_default();
    gateways.retain(|row| row.service.starts_with("gateway-"));
    let urls: Vec<String> = gateways.into_iter().map(|row| row.url).collect();
    let at = if urls.is_empty() { String::new() } else { format!(" at {}", urls.join(", ")) };
    let shown = data_dir.display();
    Some(format!(
        "a cluster runs in {shown} already{at} (process {}): stop it with `plinth down --data-dir {shown}`, or name another --data-dir",
        pid.trim()
    ))
}

/// Where to ask about the cluster of a directory, as its administrator: the coordinators keep their ports.
pub(crate) fn coordinators(data_dir: &Path) -> anyhow::Result<AskArgs> {
    let file = ClusterFile::read(&file_path(data_dir))?;
    let ca = authority(data_dir);
    let scheme = if ca.is_some() { "https" } else { "http" };
    let urls = file.coordinators.iter().map(|entry| format!("{scheme}://{}", entry.address()));
    Ok(AskArgs {
        url: urls.collect::<Vec<_>>().join(","),
        admin_token_file: Some(token_path(data_dir)).filter(|path| path.is_file()),
        ca,
        ..AskArgs::default()
    })
}

/// The processes of the cluster of a directory, as its coordinators list them.
pub(crate) fn processes(data_dir: &Path) -> anyhow::Result<Vec<ProcessRow>> {
    let coordinators = coordinators(data_dir)?;
    let answer = exchange(&coordinators, PROCESSES.path, &Sent::Nothing, ANSWER);
    let listed = answer.and_then(crate::request::Answer::read::<Processes>);
    Ok(listed.map_err(|Refused { message, .. }| anyhow::anyhow!(message))?.processes)
}

/// The administrator's token of the cluster that answers at a URL, where that is one of a default directory on this
/// machine. Nobody else is told a token.
pub(crate) fn admin_token(base: &str, client: &Client) -> Option<String> {
    if !endpoints::is_loopback(base) {
        return None;
    }
    let named = std::env::var_os("PLINTH_DATA_DIR").map(PathBuf::from);
    let directories = named.into_iter().chain(DEFAULTS.map(PathBuf::from));
    directories.filter(|data_dir| has_cluster(data_dir)).find_map(|data_dir| {
        let file = ClusterFile::read(&file_path(&data_dir)).ok()?;
        // A service of another cluster refuses this.
        let request = client.get(format!("{base}/v1/info"));
        let answer = request.header(HEADER_CLUSTER, file.cluster.to_string()).send().ok()?;
        let token = std::fs::read_to_string(token_path(&data_dir)).ok()?;
        answer.status().is_success().then(|| token.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_directory_is_the_one_that_is_meant() {
        assert_eq!(meant(Some(Path::new("x"))), Path::new("x"));
        // The tests run where no cluster is.
        assert_eq!(meant(None), Path::new("plinth-data"));
    }

    #[test]
    fn a_directory_runs_while_its_file_is_held() {
        let directory = tempfile::tempdir().unwrap();
        assert!(running(directory.path()).is_none());
        let held = File::create(pid_path(directory.path())).unwrap();
        assert!(running(directory.path()).is_none());
        flock(&held, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(runs(directory.path()));
        let said = running(directory.path()).unwrap();
        assert!(said.contains("plinth down"), "{said}");
    }
}
