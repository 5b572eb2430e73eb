//! Machines that are started one by one, each with `plinth node`, as on machines of their own.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::Status;
use plinth_test_launcher::{Process, coordinator_ports, init, node_command, prepare};
use reqwest::blocking::Client;
use rustix::process::Signal;
use serde::de::DeserializeOwned;

use crate::{eventually, executable, signal};

/// How nodes find their cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// With `--cluster-file`. All machines have one address.
    ClusterFile,
    /// With `--join`. Each machine has its own address.
    List,
}

/// A cluster whose machines are started at will. Dropping it ends those that run.
pub struct Machines {
    directory: PathBuf,
    joining: Joining,
    is_one_process: bool,
    coordinators: BTreeMap<u32, u16>,
    running: BTreeMap<u32, Process>,
    http: Client,
    /// True once a directory has been prepared for the founding.
    is_prepared: AtomicBool,
}

impl Machines {
    /// Machines 1 to `count` in a directory, each with a coordinator. None runs yet.
    ///
    /// # Errors
    /// The cluster's files can't be made.
    pub fn new(directory: &Path, count: u32) -> anyhow::Result<Machines> {
        Machines::joining_by(Joining::ClusterFile, directory, count)
    }

    /// The same, for either way of joining.
    ///
    /// # Errors
    /// The cluster's files can't be made.
    pub fn joining_by(joining: Joining, directory: &Path, count: u32) -> anyhow::Result<Machines> {
        let ports = coordinator_ports(count as usize)?;
        init(&executable()?, directory, &ports, &[])?;

        let coordinators = (1_u32..).zip(ports).collect();
        let http = crate::client()?;
        let directory = directory.to_owned();
        let (running, is_prepared) = Default::default();
        let is_one_process = true;
        Ok(Machines {
            directory,
            joining,
            is_one_process,
            coordinators,
            running,
            http,
            is_prepared,
        })
    }

    /// Chooses the form of the machines that start from now on. By default each is one process, as in production. A test
    /// that signals single workers needs separate ones.
    pub fn set_one_process(&mut self, is_one_process: bool) {
        self.is_one_process = is_one_process;
    }

    /// The command that starts a machine with its data in a directory. It ends with its standard input. The first
    /// directory is prepared for the founding.
    ///
    /// # Errors
    /// The executable is missing.
    pub fn command(&self, machine: u32, data: &Path) -> anyhow::Result<Command> {
        if !self.is_prepared.swap(true, Ordering::Relaxed) {
            prepare(&executable()?, data)?;
        }

        let mut command = self.joining_command(machine, data)?;
        if !self.is_one_process {
            command.arg("--one-process=false");
        }
        Ok(command)
    }

    fn joining_command(&self, machine: u32, data: &Path) -> anyhow::Result<Command> {
        let node = format!("node-{machine}");
        if self.joining == Joining::ClusterFile {
            return test_node(&self.directory, &node, data);
        }

        // Any directory but the machine's own is on another host, which the other machines do not list.
        let is_usual = data == self.directory.join(&node);
        let host = if is_usual { usual_host(machine) } else { format!("127.0.82.{machine}") };
        let entry = |&other: &u32| if other == machine { host.clone() } else { usual_host(other) };
        let list: Vec<String> = self.coordinators.keys().map(entry).collect();

        let mut command = Command::new(executable()?);
        command.args(["node", "--node", &node, "--bind", &host, "--join", &list.join(",")]);
        command.arg("--data-dir").arg(data).arg("--secret-file").arg(self.directory.join("secret"));
        Ok(tied_to_test(command))
    }

    /// Starts a machine with its data in a directory.
    ///
    /// # Errors
    /// It can't be started.
    pub fn start_from(&mut self, machine: u32, data: &Path) -> anyhow::Result<()> {
        let child = Process::spawn(&mut self.command(machine, data)?)?;
        self.running.insert(machine, child);
        Ok(())
    }

    /// Starts a machine.
    ///
    /// # Errors
    /// It can't be started.
    pub fn start(&mut self, machine: u32) -> anyhow::Result<()> {
        let data = self.directory.join(format!("node-{machine}"));
        self.start_from(machine, &data)
    }

    /// Returns true if a machine was started and has not been stopped since.
    #[must_use]
    pub fn is_running(&self, machine: u32) -> bool {
        self.running.contains_key(&machine)
    }

    /// Stops a machine in good order.
    ///
    /// # Errors
    /// It does not run, or does not end.
    pub fn stop(&mut self, machine: u32) -> anyhow::Result<()> {
        let mut child = self.running.remove(&machine).context("it does not run")?;
        child.stop_with(Signal::TERM).map(drop)
    }

    /// Where a machine's coordinator answers.
    ///
    /// # Errors
    /// There is no such machine.
    pub fn coordinator(&self, machine: u32) -> anyhow::Result<String> {
        let port = self.coordinators.get(&machine).context("no such machine")?;
        Ok(match self.joining {
            Joining::ClusterFile => format!("http://127.0.0.1:{port}"),
            Joining::List => format!("http://{}:4400", usual_host(machine)),
        })
    }

    /// GETs a JSON document of a machine's coordinator.
    ///
    /// # Errors
    /// It does not answer, or with something else.
    pub fn get_json<T: DeserializeOwned>(&self, machine: u32, path: &str) -> anyhow::Result<T> {
        let url = format!("{}{path}", self.coordinator(machine)?);
        Ok(self.http.get(url).send()?.error_for_status()?.json()?)
    }

    /// What a machine's coordinator says.
    ///
    /// # Errors
    /// It does not answer.
    pub fn status(&self, machine: u32) -> anyhow::Result<Status> {
        self.get_json(machine, "/v1/status")
    }

    /// Waits until a machine's coordinator is in a state.
    ///
    /// # Errors
    /// It does not come to it.
    pub fn until(
        &self,
        machine: u32,
        what: &str,
        is_it: impl Fn(&Status) -> bool,
    ) -> anyhow::Result<Status> {
        eventually(what, || {
            let status = self.status(machine)?;
            ensure!(is_it(&status), "{status:#?}");
            Ok(status)
        })
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for child in self.running.values() {
            // Let the machines stop in parallel. Dropping each process then waits for it.
            let _ = signal(child.id(), Signal::TERM);
        }
    }
}

fn usual_host(machine: u32) -> String {
    format!("127.0.81.{machine}")
}

/// Returns the command for a node that ends with its standard input, and so never outlives the test.
pub(crate) fn test_node(directory: &Path, node: &str, data: &Path) -> anyhow::Result<Command> {
    Ok(tied_to_test(node_command(Command::new(executable()?), directory, node, data)))
}

fn tied_to_test(mut command: Command) -> Command {
    command.args(["--parent-pipe", "--lock-patience", "8"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
