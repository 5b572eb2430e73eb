//! Blocking gRPC calls to the etcd that the flags name, with TLS, timeouts and reconnection.
//!
//! etcd's JSON gateway would need no such code, but it is off in servers that start from a configuration file, and it
//! refuses users who are identified by a certificate.

use std::fs::File;
use std::io;
use std::time::Duration;

use anyhow::Context as _;
use plinth_follow::endpoint::{Endpoint, save_snapshot};
use plinth_grpc::{CallError, Connection};
use plinth_runtime::Runtime;
use prost::Message;
use tokio::time::timeout;

use crate::commands::import::flags::EtcdSourceArgs;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP/2's default window of 64 KiB would need a round trip for every few values.
const WINDOW_BYTES: u32 = 4 << 20;

/// The members of an etcd, one of which is connected to when needed.
pub(super) struct Channel {
    executor: tokio::runtime::Runtime,
    /// Never empty. The first is in use.
    endpoints: Vec<Endpoint>,
    connection: Option<Connection>,
}

impl Channel {
    /// Checks the flags and reads the certificates, without connecting.
    pub(super) fn new(args: &EtcdSourceArgs) -> anyhow::Result<Channel> {
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let source = args.source(|path| Ok(path.to_owned()))?;
        let endpoints: anyhow::Result<_> =
            source.endpoints.iter().map(|url| Endpoint::new(url, &source)).collect();
        Ok(Channel { executor, endpoints: endpoints?, connection: None })
    }

    /// Returns the number of members.
    pub(super) fn members(&self) -> usize {
        self.endpoints.len()
    }

    /// Sends further calls to the next member.
    pub(super) fn leave_member(&mut self) {
        self.connection = None;
        self.endpoints.rotate_left(1);
    }

    /// Calls a method such as `/etcdserverpb.KV/Range`. After a transport error, the next call connects again.
    pub(super) fn call<Response: Message + Default>(
        &mut self,
        method: &str,
        token: Option<&str>,
        request: &impl Message,
    ) -> Result<Response, CallError> {
        let Channel { executor, endpoints, connection } = self;
        executor.block_on(async {
            let open = match connection.take() {
                Some(open) => open,
                None => connect(&endpoints[0], executor).await?,
            };

            let call = open.call::<Response>(method, token, request);
            let response = timeout(CALL_TIMEOUT, call).await.context("no response in time")?;
            if !matches!(response, Err(CallError::Transport(_))) {
                *connection = Some(open);
            }
            response
        })
    }

    /// Saves a snapshot in a temporary file without a name. The inner error is that of the disk, which no retry cures.
    pub(super) fn snapshot(&self, token: Option<&str>) -> Result<io::Result<File>, CallError> {
        self.executor.block_on(async {
            let connection = connect(&self.endpoints[0], &self.executor).await?;
            save_snapshot(&Runtime::real(), &connection, token, &std::env::temp_dir()).await
        })
    }
}

async fn connect(
    endpoint: &Endpoint,
    executor: &tokio::runtime::Runtime,
) -> anyhow::Result<Connection> {
    let runtime = Runtime::real();
    let connecting = timeout(CONNECT_TIMEOUT, endpoint.connect(&runtime, WINDOW_BYTES));
    let (connection, driver) = connecting.await.context("no connection in time")??;
    drop(executor.spawn(driver));
    Ok(connection)
}
