//! The real world.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use rand::Rng as _;
use tokio::net::{TcpListener, TcpStream};

use crate::{
    Accept, DiskSpace, DiskSpaces, Faults, Listener, Network, Random, Runtime, Stream, WallClock,
};

pub(crate) fn runtime() -> Runtime {
    let runtime =
        Runtime::new(Arc::new(ThreadRandom), Arc::new(OsClock), Arc::new(Tcp), Arc::new(NoFaults))
            .with_disks(Arc::new(FileSystems))
            .with_process_id(std::process::id());
    Runtime { is_real: true, ..runtime }
}

/// Fit for secrets, and without a system call for each number. It panics on a machine without randomness, which can't
/// make identities: nothing sensible is left to do.
struct ThreadRandom;
impl Random for ThreadRandom {
    #[expect(clippy::disallowed_methods, reason = "this is what the others shall use")]
    fn next_u64(&self) -> u64 {
        rand::rng().next_u64()
    }
}

struct OsClock;
impl WallClock for OsClock {
    #[expect(clippy::disallowed_methods, reason = "this is what the others shall use")]
    fn unix_ms(&self) -> u64 {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

struct NoFaults;
impl Faults for NoFaults {
    fn fires(&self, _point: &'static str) -> bool {
        false
    }
}

struct FileSystems;
impl DiskSpaces for FileSystems {
    fn of(&self, path: &Path) -> Option<DiskSpace> {
        let found = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some(DiskSpace { free: bytes(found.f_bavail), total: bytes(found.f_blocks) })
    }
}

/// Connections that may wait to be accepted. Tokio's 128 are too few for a pool that connects all at once: the system drops
/// the others, and they try again only after a second. The system lowers this to its own maximum, `net.core.somaxconn` on Linux.
const BACKLOG: i32 = 65_535;

struct Tcp;
impl Network for Tcp {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        #[expect(clippy::disallowed_methods, reason = "this is what the others shall use")]
        async move {
            let listener = TcpListener::bind(address).await?;
            rustix::net::listen(&listener, BACKLOG)?;
            Ok(Box::new(TcpAccept(listener)) as Listener)
        }
        .boxed()
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        #[expect(clippy::disallowed_methods, reason = "this is what the others shall use")]
        async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Stream)
        }
        .boxed()
    }
}

struct TcpAccept(TcpListener);
impl Accept for TcpAccept {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        async move {
            let (stream, from) = self.0.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Box::new(stream) as Stream, from))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::try_join_all;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn hundreds_of_connections_can_wait_to_be_accepted() {
        let listener = Tcp.bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let all = try_join_all((0..300).map(|_| Tcp.connect(&address)));
        timeout(Duration::from_secs(20), all).await.expect("none is dropped").unwrap();
    }
}
