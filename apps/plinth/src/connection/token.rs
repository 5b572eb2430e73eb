//! Finds the administrator's token of a cluster on this machine.

use std::path::PathBuf;

use plinth_api::HEADER_CLUSTER;
use reqwest::blocking::Client;

use super::endpoints;
use crate::files::cluster_file::ClusterFile;
use crate::files::data_dir::{DEFAULTS, file_path, has_cluster, token_path};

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
