//! `plinth node --one-process`: the workers of a node as tasks of its foreman's process.
//!
//! A node's processes share its machine's fate anyway. In one process they need less memory, and what they say to
//! each other no socket. A worker that ends or panics still ends alone.

use std::io;
use std::path::Path;

use clap::Parser as _;
use plinth_foreman::spawner::Arguments;
use plinth_foreman::{Process, ProcessId, Spawner, WorkerOrder};
use plinth_types::ServiceKind;
use tokio::sync::watch;

use super::in_process::Task;
use super::roster::{self, World};
use super::settings::Launch;
use crate::cli::{Cli, Command, ServiceArgs};

/// Starts workers by the command lines that they would have as processes of their own.
pub(crate) struct NodeTasks {
    pub(crate) world: World,
    pub(crate) arguments: Arguments,
}

impl Spawner for NodeTasks {
    fn start(&self, order: &WorkerOrder) -> io::Result<Box<dyn Process>> {
        let refused = |error: String| io::Error::new(io::ErrorKind::InvalidInput, error);
        let line = std::iter::once("plinth".into()).chain((self.arguments)(order));
        let cli = Cli::try_parse_from(line).map_err(|error| refused(error.to_string()))?;
        let (kind, args) = service(cli.command)
            .ok_or_else(|| refused(format!("{} is not a worker", order.service)))?;
        let (stop, stopped) = watch::channel(false);
        let launch = Launch::from_args(kind, &args, stopped)
            .map_err(|error| refused(format!("{error:#}")))?;
        Ok(Box::new(Task::start(stop, roster::run(self.world.clone(), launch))))
    }

    fn adopt(&self, _process: ProcessId, _log: &Path) -> Option<Box<dyn Process>> {
        // A task does not outlive the process.
        None
    }
}

/// The service that a command runs.
fn service(command: Command) -> Option<(ServiceKind, ServiceArgs)> {
    Some(match command {
        Command::Coordinator(args) => (ServiceKind::Coordinator, args),
        Command::Director(args) => (ServiceKind::Director, args),
        Command::Sequencer(args) => (ServiceKind::Sequencer, args),
        Command::CommitProxy(args) => (ServiceKind::CommitProxy, args),
        Command::Resolver(args) => (ServiceKind::Resolver, args),
        Command::Log(args) => (ServiceKind::Log, args),
        Command::Storage(args) => (ServiceKind::Storage, args),
        Command::Gateway(args) => (ServiceKind::Gateway, args),
        _ => return None,
    })
}
