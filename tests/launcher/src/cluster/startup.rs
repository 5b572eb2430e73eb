//! A cluster on its way to being ready.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use plinth_tls::Trust;
use reqwest::blocking::Client;

use super::{Cluster, kill_everything, up};
use crate::{PATIENCE, Process};

/// A cluster that may not be ready yet. Dropping it kills the processes started so far.
pub struct Starting {
    directory: PathBuf,
    up: Process,
    http: Client,
}

impl Starting {
    /// Starts a cluster in a directory with the first gateway at this port, and waits for nothing.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn at(directory: &Path, port: u16) -> anyhow::Result<Starting> {
        let mut command = up(directory, 3)?;
        command.args(["--gateway-port", &port.to_string()]);
        Starting::run(command, directory)
    }

    /// Runs a command that starts a cluster in this directory, and waits for nothing.
    ///
    /// # Errors
    /// The command cannot be started.
    pub fn run(mut command: Command, directory: &Path) -> anyhow::Result<Starting> {
        let up = Process::spawn(&mut command)?;
        Ok(Starting { directory: directory.to_owned(), up, http: crate::client()? })
    }

    /// The client that the tests ask with.
    #[must_use]
    pub fn http(&self) -> &Client {
        &self.http
    }

    /// Waits until the cluster is ready.
    ///
    /// # Errors
    /// When it does not become ready; the error carries what it said.
    pub fn ready(mut self) -> anyhow::Result<Cluster> {
        let line = self.up.wait_until_ready(PATIENCE)?;
        let ready = serde_json::from_str(&line)
            .with_context(|| format!("not the line of a ready cluster: {line}"))?;

        let http = match std::fs::read(self.directory.join("tls/ca.pem")) {
            Ok(ca) => crate::client_trusting(Trust::Authorities(&ca))?,
            Err(_) => self.http,
        };
        Ok(Cluster { directory: self.directory, up: self.up, http, ready })
    }

    /// `kill -9` of everything at once, `plinth up` first.
    ///
    /// # Errors
    /// When the processes can't be listed, or one of them lives on.
    pub fn kill_all(mut self) -> anyhow::Result<()> {
        kill_everything(&mut self.up, &self.directory)
    }
}
