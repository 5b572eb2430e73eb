//! The connections to both stores, and the pace at which they are read.

use std::thread::park_timeout;
use std::time::Duration;

use plinth_types::Key;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::Instant;

use crate::commands::import::etcd::client::Client;
use crate::commands::import::flags::EtcdSourceArgs;
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::flags::AskArgs;

/// The longest pause after a request. One that took longer has met an outage, or was the download of a snapshot.
const LONGEST_REST: Duration = Duration::from_secs(5);
/// How long a cluster that follows etcd may take to copy a change.
const CATCH_UP: Duration = Duration::from_secs(30);
const CATCH_UP_POLL: Duration = Duration::from_secs(1);

pub(super) struct Stores<'a> {
    etcd: Client,
    cluster: GatewayPool<'a>,
    /// The percentage of the time in which a request to etcd may be in flight.
    load: u32,
    next_request: Instant,
}

impl<'a> Stores<'a> {
    pub(super) fn connect(
        ask: &'a AskArgs,
        etcd: &EtcdSourceArgs,
        prefix: &Key,
        load: u32,
    ) -> Result<Stores<'a>, Refused> {
        let etcd = Client::new(etcd, prefix.as_bytes())?;
        Ok(Stores { etcd, cluster: GatewayPool::new(ask)?, load, next_request: Instant::now() })
    }

    /// Reads from etcd. The pause before it grows with the time that the previous read took, so a busy etcd gets less load.
    pub(super) fn etcd<T>(&mut self, read: impl FnOnce(&mut Client) -> T) -> T {
        while Instant::now() < self.next_request {
            park_timeout(self.next_request.saturating_duration_since(Instant::now()));
        }

        let began = Instant::now();
        let result = read(&mut self.etcd);
        let rest = began.elapsed() * (100 - self.load) / self.load;
        self.next_request = Instant::now() + rest.min(LONGEST_REST);
        result
    }

    /// Sends a query to the cluster's route for `keys`, `leases` or `accounts`.
    pub(super) fn cluster<T: DeserializeOwned>(
        &self,
        subject: &str,
        query: &impl Serialize,
    ) -> Result<T, Refused> {
        let path = format!("/v1/import/compare/{subject}");
        self.cluster.send(&path, &Sent::Query(&json!(query)))?.read()
    }
}

/// The time for which a difference may be only the lag of a cluster that follows etcd.
pub(super) struct CatchUp {
    deadline: Instant,
}

impl CatchUp {
    /// A cluster that does not follow gets no time.
    pub(super) fn begin(is_following: bool) -> CatchUp {
        CatchUp { deadline: Instant::now() + if is_following { CATCH_UP } else { Duration::ZERO } }
    }

    /// Pauses before another look. Returns false instead once the time is over.
    pub(super) fn wait(&self) -> bool {
        if Instant::now() >= self.deadline {
            return false;
        }
        park_timeout(CATCH_UP_POLL);
        true
    }
}
