//! Finds a command's token: in the file that its flags name, or in a cluster on this machine.

use plinth_api::HEADER_CLUSTER;
use plinth_node::addresses::is_loopback;
use plinth_node::cluster_file::ClusterFile;
use reqwest::blocking::Client;

use crate::files::data_dir::{self, file_path, token_path};
use crate::files::token::{read, read_file};
use crate::flags::AskArgs;

/// Returns the token that the flags or their variables name. A user's takes precedence over the administrator's.
pub(crate) fn named(args: &AskArgs) -> Result<Option<String>, String> {
    args.token_file.as_deref().or(args.admin_token_file.as_deref()).map(read).transpose()
}

/// The administrator's token of the cluster that answers at a URL, where that is one of a default directory on this
/// machine. Nobody else is told a token.
pub(crate) fn admin_token(base: &str, client: &Client) -> Option<String> {
    if !is_loopback(base) {
        return None;
    }
    data_dir::local_clusters().into_iter().find_map(|data_dir| {
        let file = ClusterFile::read(&file_path(&data_dir)).ok()?;
        // A service of another cluster refuses this.
        let probe = || {
            let request = client.get(format!("{base}/v1/info"));
            request.header(HEADER_CLUSTER, file.cluster.to_string()).send()
        };
        // A gateway that refuses a request without reading its body closes the connection, which the probe may reuse.
        let answer = probe().or_else(|_| probe()).ok()?;
        let token = read_file(&token_path(&data_dir)).ok()?;
        answer.status().is_success().then_some(token)
    })
}
