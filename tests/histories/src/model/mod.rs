//! An executable model of the public API, and concurrent clients whose responses are checked against it.
//!
//! Every commit has its own version, so the checker searches for no order. It applies the committed writes by version,
//! and compares each response with the state at the version that the response names:
//!
//! ```text
//! PUT k=a -> version 10     GET k?at=15 must be a, with mod_version 10
//! PUT k=b -> version 20     a watch after 5 must report both, and If-Match: "10" must fail after 20
//! ```
//!
//! | module | contains |
//! |---|---|
//! | `clients` | the choice of requests |
//! | `api` | HTTP: sends a request and records what its response claims |
//! | `log` | those records |
//! | `state` | the model: keys and leases at every version |
//! | `check` | the comparison of the log with the model |
//! | `etcd` | clients of etcd's API, with keys and a model of their own |

mod api;
mod check;
mod clients;
mod etcd;
mod log;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_types::Version;

pub use self::etcd::EtcdModel;
use self::log::Log;
use crate::Anomaly;
use crate::users::World;

/// The most malformed responses that are reported.
const COMPLAINTS: usize = 5;

/// How the clients behave.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The longest pause between two requests of a reader. Writers, which send bursts, pause twice as long.
    pub pause: Duration,
    /// Whether clients use leases.
    pub leases: bool,
    /// How late a lease may expire once [`Model::finish`] has begun.
    pub lease_slack: Duration,
}

/// A part of history that a response lacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// The changes after a version.
    Changes,
    /// The rows at a version. etcd's watches need these too, for their events of single keys.
    Rows,
    /// The values that the next changes replaced, or the keys of a removed range. A watch without them was served.
    PreviousValue,
}

/// A request that was refused for lack of history. Only the caller knows whether a fault explains it. Times count from
/// [`Model::new`].
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    /// The version that was read, or after which changes were requested.
    pub version: Version,
    /// The part of history that the request needed.
    pub missing: Missing,
    /// True if a range deletion after `version` may have covered some of the requested keys.
    pub follows_clear: bool,
    /// A time until which no later version existed, so that the request needed no history.
    pub latest_until: Duration,
    /// The time of the response.
    pub at: Duration,
}

/// One run of the clients. Clones share it.
#[derive(Clone)]
pub struct Model {
    world: Arc<dyn World>,
    options: Options,
    log: Arc<Mutex<Log>>,
}

impl Model {
    /// Prepares a run on a cluster that has no keys below `model/`.
    #[must_use]
    pub fn new(world: Arc<dyn World>, options: Options) -> Model {
        Model { world, options, log: Arc::new(Mutex::new(Log::new())) }
    }

    /// Makes the final reads, settles writes with unknown outcomes, and returns everything that contradicts the model.
    /// The [clients](Model::clients) must have ended, and the cluster must be healthy.
    pub async fn finish(&self) -> Vec<Anomaly> {
        let end = self.conclude().await;
        let log = self.log();
        let checked = end.and_then(|end| check::check(&log.calls, &end));
        log.complaints.iter().take(COMPLAINTS).cloned().chain(checked.err()).collect()
    }

    /// Returns how often the clients have seen each kind of response, such as `old_read` or `history_gone`.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.log().counts.clone()
    }

    /// Returns the requests that were refused for lack of history.
    #[must_use]
    pub fn refusals(&self) -> Vec<Refusal> {
        self.log().refusals.clone()
    }

    /// Returns the time since [`Model::new`].
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.log().now()
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }
}

fn anomaly(rule: &str, seen: String) -> Anomaly {
    Anomaly::new(format!("model: {rule}"), seen)
}
