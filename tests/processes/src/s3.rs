//! A real S3 server on loopback, behind a proxy that injects faults.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;

use crate::cluster::free_port;
use crate::eventually;

/// The bucket that exists.
pub const BUCKET: &str = "backups";
/// The server's access key.
pub const ACCESS_KEY: &str = "tester";
/// Its secret.
pub const SECRET_KEY: &str = "tester-secret";
/// Longer than a gateway's heartbeat may be missing.
const STALL: Duration = Duration::from_secs(4);

/// What the proxy does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Forwards it.
    None,
    /// Responds with 503.
    Unavailable,
    /// Forwards it after some seconds.
    Stall,
    /// Forwards it, and closes the connection without the response.
    LoseResponse,
    /// Responds as S3 does to expired credentials.
    Expired,
}

/// The faults that are applied in turn, and the number of requests so far.
type Schedule = Arc<Mutex<(Vec<Fault>, usize)>>;

/// The server. It is killed when dropped.
pub struct S3 {
    server: Child,
    schedule: Schedule,
    /// The proxy's URL.
    pub endpoint: String,
}

impl S3 {
    /// Starts the server that `tools/setup full` has installed, with its data in `directory`.
    ///
    /// # Errors
    /// It is not installed, or does not start.
    pub fn start(directory: &Path) -> anyhow::Result<S3> {
        std::fs::create_dir_all(directory.join(BUCKET))?;
        let (tools, port) =
            (Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/bin"), free_port()?);
        let address = format!("127.0.0.1:{port}");
        let is_minio = tools.join("minio").exists();
        let mut command = Command::new(tools.join(if is_minio { "minio" } else { "s3s-fs" }));
        if is_minio {
            command.args(["server", "--quiet", "--address", &address]);
            command.envs(
                ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"]
                    .map(|name| (name, "off")),
            );
            command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        } else {
            command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
            command.args(["--access-key", ACCESS_KEY, "--secret-key", SECRET_KEY]);
        }
        let server = command.arg(directory).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let server = server.context("no S3 server is installed: run tools/setup full")?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let s3 = S3 {
            server,
            schedule: Schedule::default(),
            endpoint: format!("http://{}", listener.local_addr()?),
        };
        eventually("the S3 server", || {
            let status =
                crate::client()?.get(format!("http://{address}/{BUCKET}")).send()?.status();
            ensure!(status.is_client_error(), "{status}");
            Ok(())
        })?;
        let schedule = Arc::clone(&s3.schedule);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (address, schedule) = (address.clone(), Arc::clone(&schedule));
                std::thread::spawn(move || relay(client, &address, &schedule));
            }
        });
        Ok(s3)
    }

    /// Applies these faults in turn from now on.
    pub fn inject(&self, faults: &[Fault]) {
        *self.schedule.lock() = (faults.to_vec(), 0);
    }

    /// Returns the number of requests since the last call of [`S3::inject`].
    #[must_use]
    pub fn requests(&self) -> usize {
        self.schedule.lock().1
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// Handles one request. Its signed headers are forwarded unchanged.
fn relay(mut client: TcpStream, server: &str, schedule: &Schedule) -> anyhow::Result<()> {
    let (mut reader, mut head) = (BufReader::new(client.try_clone()?), String::new());
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the connection was closed");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let fault = {
        let (faults, requests) = &mut *schedule.lock();
        *requests += 1;
        faults.iter().copied().cycle().nth(*requests - 1).unwrap_or(Fault::None)
    };
    let mut refuse = |status: &str, code: &str| {
        let body = format!("<Error><Code>{code}</Code><Message>injected</Message></Error>");
        write!(
            client,
            "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    match fault {
        Fault::Unavailable => return Ok(refuse("503 Service Unavailable", "SlowDown")?),
        Fault::Expired => return Ok(refuse("400 Bad Request", "ExpiredToken")?),
        Fault::Stall => std::thread::park_timeout(STALL),
        Fault::None | Fault::LoseResponse => {}
    }
    let mut server = TcpStream::connect(server)?;
    write!(server, "{}\r\nconnection: close\r\n\r\n", head.trim_end())?;
    server.write_all(&body)?;
    let mut response = Vec::new();
    server.read_to_end(&mut response)?;
    if fault != Fault::LoseResponse {
        client.write_all(&response)?;
    }
    Ok(client.shutdown(Shutdown::Both)?)
}
