//! The data directory of a cluster on this machine, and the files in it.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use plinth_node::addresses::is_loopback;
pub(crate) use plinth_node::in_process::node_directory;
use plinth_runtime::Runtime;
use plinth_service::Secret;
use rustix::fs::{FlockOperation, flock};

/// Where clusters are that nobody has named another directory for: that of `plinth up`, and that of `make up`.
pub(crate) const DEFAULTS: [&str; 2] = ["plinth-data", "data"];
/// The default directory of `plinth dev`.
const DEV: &str = "plinth-dev";

/// The variable that names the directory of the local cluster.
pub(crate) const VARIABLE: &str = "PLINTH_DATA_DIR";

/// Returns the directories in which commands look for a cluster: that of [`VARIABLE`], or else the default ones, those
/// whose clusters run first. Each has a cluster.
pub(crate) fn local_clusters() -> Vec<PathBuf> {
    let mut directories: Vec<PathBuf> = match std::env::var_os(VARIABLE) {
        Some(named) => vec![named.into()],
        None => DEFAULTS.into_iter().chain([DEV]).map(PathBuf::from).collect(),
    };
    directories.retain(|directory| has_cluster(directory));
    directories.sort_by_cached_key(|directory| !runs(directory));
    directories
}

/// Returns the likeliest of [`local_clusters`], or the default directory if there is none.
pub(crate) fn local_cluster() -> PathBuf {
    local_clusters().into_iter().next().unwrap_or_else(|| DEFAULTS[0].into())
}

/// Returns the gateways of a directory's cluster, if it runs. Once it has stopped, another cluster may have their ports.
pub(crate) fn gateway_urls(directory: &Path) -> Vec<String> {
    if !runs(directory) {
        return Vec::new();
    }

    // Commands send tokens to these URLs, so one that leaves the machine is ignored.
    let text = std::fs::read_to_string(url_path(directory)).unwrap_or_default();
    text.lines().filter(|url| is_loopback(url) && !url.contains(',')).map(str::to_owned).collect()
}

/// The directory that a command means: the one that is named, or the first default one whose cluster runs, or else
/// the first that has a cluster.
pub(crate) fn meant(named: Option<&Path>) -> PathBuf {
    let first = |is_it: fn(&Path) -> bool| DEFAULTS.iter().map(Path::new).find(|path| is_it(path));
    let meant = named.or_else(|| first(runs)).or_else(|| first(has_cluster));
    meant.unwrap_or(Path::new(DEFAULTS[0])).to_owned()
}

pub(crate) fn has_cluster(data_dir: &Path) -> bool {
    file_path(data_dir).is_file()
}

pub(crate) fn runs(data_dir: &Path) -> bool {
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

/// The file with the URL of each gateway, one in a line.
pub(crate) fn url_path(data_dir: &Path) -> PathBuf {
    data_dir.join("url")
}

/// Whether nobody holds the file. The lock that this takes is let go at once.
pub(crate) fn is_free(file: &File) -> bool {
    let free = flock(file, FlockOperation::NonBlockingLockShared).is_ok();
    if free {
        flock(file, FlockOperation::Unlock).ok();
    }
    free
}

/// Makes the directory, for the owner alone, where it is missing.
pub(crate) fn make_directory(data_dir: &Path) -> anyhow::Result<()> {
    let path = std::path::absolute(data_dir)?;
    // It goes to the nodes' command lines and into JSON.
    ensure!(
        path.to_str().is_some(),
        "--data-dir {} is not valid UTF-8; name another directory",
        path.display()
    );
    DirBuilder::new().recursive(true).mode(0o700).create(data_dir).with_context(|| {
        format!("--data-dir {} can't be created; name a writable directory", data_dir.display())
    })
}

/// The secret of a file, made where it is missing.
///
/// # Errors
/// It can't be made, or what is there is no secret.
pub(crate) fn secret(path: &Path, runtime: &Runtime) -> anyhow::Result<Secret> {
    if !path.exists() {
        Secret::generate(runtime).save(path)?;
    }
    Ok(Secret::from_file(path)?)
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
}
