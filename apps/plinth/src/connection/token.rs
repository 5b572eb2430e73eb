//! Reads token files, and finds the administrator's token of a cluster on this machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use plinth_api::HEADER_CLUSTER;
use plinth_node::addresses::is_loopback;
use plinth_node::cluster_file::ClusterFile;
use plinth_runtime::read_user_text;
use reqwest::blocking::Client;

use crate::files::data_dir::{self, file_path, token_path};
use crate::flags::AskArgs;

/// The last non-empty token that was read from each file.
static LAST_TOKENS: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// Returns the token that the flags or their variables name. A user's takes precedence over the administrator's.
pub(crate) fn named(args: &AskArgs) -> Result<Option<String>, String> {
    args.token_file.as_deref().or(args.admin_token_file.as_deref()).map(read).transpose()
}

/// Reads a token file. A long-running command calls this for each request, so it follows a rotation. If the file has
/// become empty or unreadable, the previous token is returned.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let mut last_tokens = LAST_TOKENS.lock();
    let Some(last) = last_tokens.get_mut(file) else {
        let token = read_file(file)?;
        if !token.is_empty() {
            last_tokens.insert(file.to_owned(), token.clone());
        }
        return Ok(token);
    };
    // A pipe yields its token once, and opening a named one again would block.
    if file.is_file()
        && let Ok(token) = read_file(file)
        && !token.is_empty()
    {
        *last = token;
    }
    Ok(last.clone())
}

/// Returns the first token. During a rotation the file has several, and services too send the first.
fn read_file(file: &Path) -> Result<String, String> {
    let text = read_user_text(file)
        .map_err(|error| format!("cannot read the token file {}: {error}", file.display()))?;
    Ok(text.trim_start().lines().next().unwrap_or_default().trim_end().to_owned())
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

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn the_last_token_outlasts_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        assert!(read(&file).unwrap_err().contains("cannot read the token file"));
        for (written, expected) in [("first\n", "first"), ("second", "second"), ("\n", "second")] {
            std::fs::write(&file, written).unwrap();
            assert_eq!(read(&file).unwrap(), expected);
        }
        std::fs::remove_file(&file).unwrap();
        assert_eq!(read(&file).unwrap(), "second");
    }

    #[test]
    fn the_first_of_several_tokens_is_sent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for written in ["new\nold\n", "\u{feff}\r\n new \r\nold"] {
            std::fs::write(&file, written).unwrap();
            assert_eq!(read_file(file.path()).unwrap(), "new");
        }
    }

    #[test]
    fn a_token_from_a_pipe_serves_every_request() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"piped\n").unwrap();
        drop(writer);
        let file = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!([read(&file).unwrap(), read(&file).unwrap()], ["piped", "piped"]);
    }
}
