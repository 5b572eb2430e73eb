//! Kills a command at one of its writes.
//!
//! The command reaches its gateway through a proxy, which counts the requests other than GET. The chosen one is passed on,
//! but the command never sees a response to it. A command that dies between two writes leaves the same state as one that
//! dies at the response to the first, so a few runs cover all of its steps.
//!
//! A failed test prints its seed. `PLINTH_TEST_SEED` repeats the choices, though not the cluster's timing.

use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::{PATIENCE, executable};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The time limit for a command, including all its repetitions.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// How a run has ended.
#[derive(Debug)]
pub enum Ending {
    /// The command was killed at the chosen write.
    Killed,
    /// The command exited before that write, with this status and output.
    Exited(ExitStatus, String),
}

/// Runs commands as a cluster's administrator, and kills them at seeded moments.
pub struct Killer {
    gateway: String,
    admin_token: PathBuf,
    random: StdRng,
}

impl Killer {
    /// Takes the URL of a gateway without TLS, and the cluster's directory. Prints the seed.
    ///
    /// # Errors
    /// The URL has TLS, or `PLINTH_TEST_SEED` is not a number.
    pub fn new(gateway: &str, directory: &Path) -> anyhow::Result<Killer> {
        let seed: u64 = match std::env::var("PLINTH_TEST_SEED") {
            Ok(text) => text.parse().context("PLINTH_TEST_SEED")?,
            Err(_) => rand::random(),
        };
        println!("PLINTH_TEST_SEED={seed}");

        let gateway = gateway.strip_prefix("http://").context("the proxy has no TLS")?.to_owned();
        let admin_token = directory.join("admin-token");
        Ok(Killer { gateway, admin_token, random: StdRng::seed_from_u64(seed) })
    }

    /// Runs `plinth` with these arguments, and kills it at a write, counting from 1. Retries of a write do not count.
    ///
    /// # Errors
    /// The command cannot be started, or does not end.
    pub fn kill_at(&mut self, write: u32, arguments: &[&str]) -> anyhow::Result<Ending> {
        // The gateway loses its client at once, during the work, or afterwards.
        let during = Duration::from_micros(self.random.random_range(0..30_000));
        let delay = [Duration::ZERO, during, PATIENCE][self.random.random_range(0..3_usize)];

        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let output = tempfile::NamedTempFile::new()?;
        let mut command = Command::new(executable()?);
        command.args(arguments).args(["--url", &listener.local_addr()?.to_string()]);
        command.arg("--admin-token-file").arg(&self.admin_token).stdin(Stdio::null());
        command.stdout(output.as_file().try_clone()?).stderr(output.as_file().try_clone()?);

        let run = Run { child: command.spawn()?, writes_left: write, last_write: Vec::new() };
        let proxy = Proxy { gateway: &self.gateway, delay, run: Mutex::new(run) };
        let status = proxy.serve_until_exit(&listener)?;
        if proxy.lock().writes_left == 0 {
            return Ok(Ending::Killed);
        }
        Ok(Ending::Exited(status, std::fs::read_to_string(output.path())?))
    }

    /// Repeats a command until it succeeds, and returns its last output. Each run is killed at one of its first `stride`
    /// writes, so a stride of 1 kills the command at every step. `check` is called after each kill.
    ///
    /// # Errors
    /// A run fails by itself, `check` fails, or the first run is not killed.
    pub fn repeat_until_done(
        &mut self,
        stride: u32,
        arguments: &[&str],
        mut check: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<String> {
        let (deadline, mut kills) = (Instant::now() + COMMAND_TIMEOUT, 0);
        loop {
            let write = self.random.random_range(1..=stride);
            if let Ending::Exited(status, output) = self.kill_at(write, arguments)? {
                ensure!(status.success() && kills > 0, "after {kills} kills, {status}: {output}");
                return Ok(output);
            }

            kills += 1;
            check().with_context(|| format!("after kill {kills}"))?;
            ensure!(Instant::now() < deadline, "{arguments:?} is not done after {kills} kills");
        }
    }
}

struct Run {
    child: Child,
    /// Zero once the fatal write has arrived. From then on no response reaches the command.
    writes_left: u32,
    last_write: Vec<u8>,
}

struct Proxy<'a> {
    gateway: &'a str,
    /// The time from the fatal write to the kill, unless the response comes earlier.
    delay: Duration,
    run: Mutex<Run>,
}

impl Proxy<'_> {
    fn lock(&self) -> MutexGuard<'_, Run> {
        self.run.lock()
    }

    fn serve_until_exit(&self, listener: &TcpListener) -> anyhow::Result<ExitStatus> {
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        std::thread::scope(|scope| {
            while Instant::now() < deadline {
                if let Ok(Some(status)) = self.lock().child.try_wait() {
                    return Ok(status);
                }
                match listener.accept() {
                    // The command sees a failed connection as it would without the proxy.
                    Ok((client, _)) => drop(scope.spawn(move || self.serve(&client))),
                    Err(_) => std::thread::park_timeout(POLL_INTERVAL),
                }
            }

            let mut run = self.lock();
            run.child.kill()?;
            run.child.wait()?;
            anyhow::bail!("the command does not end")
        })
    }

    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        client.set_nonblocking(false)?;
        let gateway = &TcpStream::connect(self.gateway)?;
        let (responded, response) = mpsc::channel();

        std::thread::scope(|scope| {
            scope.spawn(move || {
                let _ = self.pass_responses(gateway, client);
                if self.lock().writes_left > 0 {
                    let _ = client.shutdown(Shutdown::Both);
                }
                let _ = responded.send(());
            });

            let result = self.pass_requests(client, gateway, &response);
            let _ = gateway.shutdown(Shutdown::Both);
            result
        })
    }

    /// Returns at the end of the connection, or at the response to the fatal write.
    fn pass_responses(&self, mut gateway: &TcpStream, mut client: &TcpStream) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        loop {
            let count = gateway.read(&mut buffer)?;
            if count == 0 || self.lock().writes_left == 0 {
                return Ok(());
            }
            client.write_all(&buffer[..count])?;
        }
    }

    fn pass_requests(
        &self,
        client: &TcpStream,
        mut gateway: &TcpStream,
        response: &mpsc::Receiver<()>,
    ) -> io::Result<()> {
        let mut requests = BufReader::new(client);
        while let Some(request) = read_request(&mut requests)? {
            let is_fatal = self.count(&request);
            let sent = gateway.write_all(&request);
            if is_fatal {
                let _ = response.recv_timeout(self.delay);
                let line = request.split(|byte| *byte == b'\r').next().unwrap_or_default();
                println!("killed at most {:?} after {}", self.delay, line.escape_ascii());
                return self.lock().child.kill();
            }
            sent?;
        }
        Ok(())
    }

    /// Returns true if this request is the fatal write.
    fn count(&self, request: &[u8]) -> bool {
        let mut run = self.lock();
        if request.starts_with(b"GET ") || request == run.last_write || run.writes_left == 0 {
            return false;
        }

        run.last_write = request.to_vec();
        run.writes_left -= 1;
        run.writes_left == 0
    }
}

/// Returns the next request of HTTP/1.1, or `None` at the end of the connection. Commands send no chunked bodies.
fn read_request(client: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let (mut request, mut body_bytes) = (Vec::new(), 0_usize);
    loop {
        let mut line = String::new();
        if client.read_line(&mut line)? == 0 {
            return Ok(None);
        }
        request.extend_from_slice(line.as_bytes());

        if line == "\r\n" {
            break;
        }
        if let Some(length) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            body_bytes = length.trim().parse().map_err(io::Error::other)?;
        }
    }

    let head_bytes = request.len();
    request.resize(head_bytes + body_bytes, 0);
    client.read_exact(&mut request[head_bytes..])?;
    Ok(Some(request))
}
