//! Resolves [virtual host names](NodeId::virtual_host) from the addresses that discovery has recorded.
//!
//! Raft and the configuration know a coordinator by such a name. A move therefore needs neither a quorum nor DNS, and all
//! of a node's services follow it together.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plinth_runtime::{Listener, Network, Runtime, Stream};
use plinth_store::Disk;
use plinth_types::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use super::files::{Hosts, read_hosts};

/// How long the file's contents are cached.
const REFRESH: Duration = Duration::from_millis(100);

/// Returns a runtime that resolves virtual host names from the node's directory. Add TLS afterwards.
#[must_use]
pub fn with_virtual_hosts(runtime: Runtime, disk: Arc<dyn Disk>, directory: PathBuf) -> Runtime {
    let table = Arc::new(HostTable { disk, directory, cached: Mutex::default() });
    runtime.with_network(|inner| Arc::new(VirtualNetwork { inner, table }))
}

struct HostTable {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    cached: Mutex<(Option<Instant>, Hosts)>,
}

impl HostTable {
    fn host_of(&self, node: &NodeId) -> Option<String> {
        let (read_at, hosts) = &mut *self.cached.lock();
        if read_at.is_none_or(|at| at.elapsed() >= REFRESH) {
            *read_at = Some(Instant::now());
            // A failed read, as when the process is out of file descriptors, leaves the last contents in use.
            if let Some(read) = read_hosts(&*self.disk, &self.directory) {
                *hosts = read;
            }
        }
        hosts.get(node).cloned()
    }
}

/// The result of one lookup.
struct Resolution {
    table: Arc<HostTable>,
    node: NodeId,
    host: String,
}

impl Resolution {
    fn is_current(&self) -> bool {
        self.table.host_of(&self.node).is_some_and(|host| host == self.host)
    }

    async fn until_outdated(&self) {
        while self.is_current() {
            sleep(REFRESH).await;
        }
    }
}

struct VirtualNetwork {
    inner: Arc<dyn Network>,
    table: Arc<HostTable>,
}

impl Network for VirtualNetwork {
    fn bind<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        self.inner.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        let Some((node, port)) = NodeId::of_virtual_address(address) else {
            return self.inner.connect(address);
        };
        async move {
            loop {
                let host = self.table.host_of(&node).ok_or_else(|| {
                    io::Error::new(
                        ErrorKind::NotFound,
                        format!("node {node} has not announced its address"),
                    )
                })?;
                let real = format!("{host}:{port}");
                let resolution =
                    Resolution { table: Arc::clone(&self.table), node: node.clone(), host };

                // An abandoned address often drops packets, so do not wait for the timeout once the node has moved.
                let inner = tokio::select! {
                    biased;
                    stream = self.inner.connect(&real) => stream?,
                    () = resolution.until_outdated() => continue,
                };
                return Ok(Box::new(NodeStream { inner, resolution }) as Stream);
            }
        }
        .boxed()
    }
}

/// A connection that fails once its node has moved. Another node may have taken the address before that was known, and
/// would keep responding in its place.
struct NodeStream {
    inner: Stream,
    resolution: Resolution,
}

impl AsyncRead for NodeStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for NodeStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.resolution.is_current() {
            return Poll::Ready(Err(io::Error::new(
                ErrorKind::ConnectionReset,
                "the node has moved",
            )));
        }
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
