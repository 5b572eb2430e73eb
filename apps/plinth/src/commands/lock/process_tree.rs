//! Starts the command of `plinth lock`, and stops it with all its descendants.
//!
//! The command stays in this process's group, so that it can use the terminal and job control works. Its descendants are
//! therefore found by their parents. This process adopts those whose parent exits, so none drops out of the tree.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, wait};
use tokio::time::Instant;

use crate::output::{FAILURE, fail, note};

/// The pause between two looks for processes that are still running.
const POLL: Duration = Duration::from_millis(20);
/// How long a process may take to exit after SIGKILL.
const KILL_LIMIT: Duration = Duration::from_secs(2);

/// How the command has exited.
#[derive(Clone, Copy)]
pub(super) struct Exit {
    /// The exit status, or 128 plus the number of the signal that killed it, as in a shell.
    pub(super) status: u8,
    pub(super) is_killed: bool,
}

/// The command and its descendants.
pub(super) struct ProcessTree {
    command: Pid,
    exit: Option<Exit>,
    /// Children that this process had before the command, as after `helper & exec plinth lock …`. They are left alone.
    inherited: Vec<Pid>,
}

impl ProcessTree {
    /// Starts the command. Call it on the main thread: the command is killed when the calling thread exits.
    pub(super) fn spawn(
        command: &[OsString],
        variables: &[(&str, OsString)],
        is_json: bool,
    ) -> io::Result<Self> {
        plinth_os::adopt_orphans()?;
        let inherited = descendants(&[]);
        // The child begins as this executable, in `become_command`. The path works even if an upgrade has replaced the file.
        let child = Command::new(plinth_os::running_executable())
            .arg0("plinth")
            .args(is_json.then_some("--json"))
            .args(["lock", "--child-of", &std::process::id().to_string(), "--", "-"])
            .args(command)
            .envs(variables.iter().cloned())
            .spawn()?;
        Ok(ProcessTree { command: Pid::from_child(&child), exit: None, inherited })
    }

    /// Reaps the children that have exited. Returns the command's exit once it is among them.
    pub(super) fn exit(&mut self) -> Option<Exit> {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == self.command {
                let signal = status.terminating_signal();
                let code = status.exit_status().or(signal.map(|signal| 128 + signal));
                let status = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILURE);
                self.exit = Some(Exit { status, is_killed: signal.is_some() });
            }
        }
        self.exit
    }

    /// Sends a signal to the command alone, which may want to stop its children in its own order.
    pub(super) fn signal_command(&self, signal: Signal) {
        // Once the command is reaped, another process may have its id.
        if self.exit.is_none() {
            let _ = kill_process(self.command, signal);
        }
    }

    /// Sends SIGTERM to every process, and SIGKILL to those that remain after `grace`. Returns when none is left.
    pub(super) fn stop(&mut self, grace: Duration) {
        let started = Instant::now();
        let mut signal = Some(Signal::TERM);
        loop {
            // This does not depend on the list of processes for the command itself.
            let command = self.exit().is_none().then_some(self.command);
            let mut running = descendants(&self.inherited);
            running.retain(|pid| Some(*pid) != command);
            // Parents come first, or a shell would go on to its next program when the current one exits.
            let running: Vec<Pid> = command.into_iter().chain(running).collect();
            if running.is_empty() {
                return;
            }
            if started.elapsed() > grace + KILL_LIMIT {
                note!(
                    "plinth: warning: {} processes of the command cannot be killed",
                    running.len()
                );
                return;
            }
            if let Some(signal) = signal {
                running.into_iter().for_each(|pid| _ = kill_process(pid, signal));
            }
            std::thread::park_timeout(POLL);
            // The last look before the end of `grace` already kills.
            signal = (started.elapsed() + POLL >= grace).then_some(Signal::KILL);
        }
    }
}

/// Returns the descendants of this process, parents first, without the subtrees of `excluded`.
fn descendants(excluded: &[Pid]) -> Vec<Pid> {
    let mut others = plinth_os::process_parents();
    others.retain(|(pid, _)| !excluded.contains(pid));
    let (mut tree, mut next) = (vec![getpid()], 0);
    while let Some(&parent) = tree.get(next) {
        tree.extend(others.extract_if(.., |process| process.1 == parent).map(|(pid, _)| pid));
        next += 1;
    }
    tree.split_off(1)
}

/// Replaces this process with the command, which is killed if `parent` dies and so stops renewing the lock. Returns
/// only if that fails, with the status that a shell would use.
///
/// Asking for that signal between `fork` and `exec` would need unsafe code.
pub(super) fn become_command(parent: i32, command: &[OsString]) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else { return ExitCode::from(FAILURE) };
    // The allocator has turned huge pages off, which the command would inherit. It can run without them, though.
    let _ = plinth_os::allow_huge_pages();
    let error = match plinth_os::die_with_parent() {
        Err(error) => error,
        // The parent has died too early for the signal.
        Ok(()) if getppid() != Pid::from_raw(parent) => return ExitCode::from(FAILURE),
        Ok(()) => Command::new(program).args(arguments).exec(),
    };
    let status = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    fail(status, &format!("cannot run {}: {error}", program.display()))
}
