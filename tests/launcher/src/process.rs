//! A child process that ends with its owner.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

enum Line {
    Stdout(String),
    Stderr(String),
}

/// A running cluster, node or other server. Dropping it sends SIGTERM and waits, and kills it after a minute.
pub struct Process {
    child: Child,
    /// Output that nobody has read yet. The mutex only lets threads share the process.
    lines: Mutex<mpsc::Receiver<Line>>,
}

impl Process {
    /// Starts a command, and collects the output that it pipes.
    ///
    /// # Errors
    /// The command cannot be started.
    pub fn spawn(command: &mut Command) -> anyhow::Result<Process> {
        Process::start(command, None)
    }

    /// Starts a command without input, and also appends its output to a file.
    ///
    /// # Errors
    /// The file cannot be opened, or the command cannot be started.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> anyhow::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Process::start(command, Some(Arc::new(log)))
    }

    fn start(command: &mut Command, log: Option<Arc<File>>) -> anyhow::Result<Process> {
        let child = command.spawn();
        let mut child = child.with_context(|| format!("cannot start {command:?}"))?;

        let (sender, lines) = mpsc::channel();
        if let Some(stdout) = child.stdout.take() {
            drain(stdout, Line::Stdout, sender.clone(), log.clone());
        }
        if let Some(stderr) = child.stderr.take() {
            drain(stderr, Line::Stderr, sender, log);
        }
        Ok(Process { child, lines: Mutex::new(lines) })
    }

    /// Returns the operating system's id of the process.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Blocks until a [cluster](crate::cluster_command) is ready, and returns its JSON report. A cluster reports only once.
    ///
    /// # Errors
    /// The process ends, or the timeout passes. The error quotes its standard error.
    pub fn wait_until_ready(&mut self, timeout: Duration) -> anyhow::Result<String> {
        let lines = self.lines.get_mut();
        let deadline = Instant::now() + timeout;
        let mut stderr = Vec::new();
        loop {
            match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Line::Stdout(report)) => return Ok(report),
                Ok(Line::Stderr(line)) => stderr.push(line),
                Err(error) => bail!("not ready ({error}); it said:\n{}", stderr.join("\n")),
            }
        }
    }

    /// Returns the exit status if the process has ended.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends a signal, unless the process has ended, and blocks until it ends.
    ///
    /// # Errors
    /// The process still runs after a minute.
    pub fn stop_with(&mut self, stop: Signal) -> anyhow::Result<ExitStatus> {
        let deadline = self.request_stop(stop)?;
        loop {
            if let Some(status) = self.exit_status() {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "process {} does not stop", self.id());
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }

    /// Sends SIGTERM and waits without blocking, so that the caller's tasks can close their connections to the process.
    ///
    /// # Errors
    /// The process still runs after a minute.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let deadline = self.request_stop(Signal::TERM)?;
        while self.exit_status().is_none() {
            ensure!(Instant::now() < deadline, "process {} does not stop", self.id());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the deadline for the exit.
    fn request_stop(&mut self, stop: Signal) -> anyhow::Result<Instant> {
        // The id of a reaped process may belong to another one by now.
        if self.exit_status().is_none() {
            signal(self.id(), stop)?;
        }
        Ok(Instant::now() + STOP_TIMEOUT)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.stop_with(Signal::TERM).is_err() {
            let _ = self.stop_with(Signal::KILL);
        }
    }
}

/// Suspended processes, which the caller has started. Dropping this resumes them, so a failed test leaves none frozen.
#[must_use]
pub struct Frozen(Vec<u32>);

impl Frozen {
    /// Sends SIGSTOP to each process.
    ///
    /// # Errors
    /// One of them does not exist.
    pub fn new(os_pids: &[u32]) -> anyhow::Result<Frozen> {
        let mut frozen = Frozen(Vec::new());
        for os_pid in os_pids {
            signal(*os_pid, Signal::STOP)?;
            frozen.0.push(*os_pid);
        }
        Ok(frozen)
    }

    /// Kills the processes without resuming them.
    pub fn kill(mut self) {
        for os_pid in self.0.drain(..) {
            // The end of a foreman sends SIGHUP to its suspended workers, which may be gone already.
            let _ = signal(os_pid, Signal::KILL);
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for os_pid in &self.0 {
            // The process may have been killed meanwhile.
            let _ = signal(*os_pid, Signal::CONT);
        }
    }
}

/// Reads a pipe to its end on a thread, so that the process never blocks on its output.
fn drain(
    pipe: impl Read + Send + 'static,
    tag: fn(String) -> Line,
    lines: mpsc::Sender<Line>,
    log: Option<Arc<File>>,
) {
    std::thread::spawn(move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            if let Some(mut file) = log.as_deref() {
                let _ = writeln!(file, "{line}");
            }
            let _ = lines.send(tag(line));
        }
    });
}

/// Sends a signal to a process that the caller has started, itself or through `plinth up`.
///
/// # Errors
/// There is no such process.
pub fn signal(os_pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = Pid::from_raw(i32::try_from(os_pid)?).context("process id 0")?;
    kill_process(pid, signal).with_context(|| format!("cannot signal process {os_pid}"))
}
