//! What touches the world: clock, randomness, network, tasks, the room on disks, fault points, marks.
//!
//! Every service takes a [`Runtime`] and reaches the world through it alone, so that a simulation
//! can stand in its place. Time is tokio's clock (`tokio::time`), which a simulation controls; wall
//! time is for people to read and for aligning timers, and decides nothing.
//!
//! A service spawns its tasks in a [`Scope`]. In a real node, each scope belongs to an [`EventLoop`], which decides on which
//! thread a task runs.

mod closer;
mod event_loop;
mod neighbours;
mod network;
mod real;
mod scope;
mod text;
mod ticks;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinError;

pub use event_loop::{
    BlockingPermit, EventLoop, Placement, RunningStep, STACK_BYTES, allow_blocking,
};
pub use neighbours::{Listed, Neighbours};
pub use network::{Accept, Handshaking, Io, Listener, Network, Stream};
pub use scope::{Scope, ScopeGuard, TaskFailure};
pub use text::{decode_text, read_user_file, read_user_text};

/// A source of random numbers. The real one is the operating system's.
pub trait Random: Send + Sync {
    /// 64 random bits.
    fn next_u64(&self) -> u64;
}

/// Wall time, for people to read.
pub trait WallClock: Send + Sync {
    /// Milliseconds since 1970-01-01T00:00:00Z.
    fn unix_ms(&self) -> u64;
}

/// The room on the disk that a path is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that can still be written.
    pub free: u64,
    /// Bytes that it has altogether.
    pub total: u64,
}

/// Tells the room on disks.
pub trait DiskSpaces: Send + Sync {
    /// The room where a path is; none where nobody can tell.
    fn of(&self, path: &Path) -> Option<DiskSpace>;
}

/// Fault points: places where a test can ask for a deliberate fault by name.
pub trait Faults: Send + Sync {
    /// Whether the fault of this name happens here and now. The real runtime always says no.
    fn fires(&self, point: &'static str) -> bool;

    /// A mark was passed: a place that is rarely reached. The real runtime does nothing; a
    /// simulation counts, so that a campaign shows which places it has never seen.
    fn passed(&self, _mark: &dyn fmt::Display) {}
}

/// The world as a service sees it. Cheap to clone.
#[derive(Clone)]
pub struct Runtime {
    random: Arc<dyn Random>,
    wall: Arc<dyn WallClock>,
    network: Arc<dyn Network>,
    plain_network: Arc<dyn Network>,
    faults: Arc<dyn Faults>,
    disks: Arc<dyn DiskSpaces>,
    neighbours: Neighbours,
    process_id: u32,
    is_real: bool,
}

/// Says nothing of any disk.
struct Unmeasured;
impl DiskSpaces for Unmeasured {
    fn of(&self, _path: &Path) -> Option<DiskSpace> {
        None
    }
}

impl Runtime {
    /// A runtime of these parts, in which nobody can tell the room on disks.
    #[must_use]
    pub fn new(
        random: Arc<dyn Random>,
        wall: Arc<dyn WallClock>,
        network: Arc<dyn Network>,
        faults: Arc<dyn Faults>,
    ) -> Self {
        Runtime {
            random,
            wall,
            plain_network: Arc::clone(&network),
            network,
            faults,
            disks: Arc::new(Unmeasured),
            neighbours: Neighbours::default(),
            process_id: 0,
            is_real: false,
        }
    }

    /// The same world with other disks.
    #[must_use]
    pub fn with_disks(mut self, disks: Arc<dyn DiskSpaces>) -> Self {
        self.disks = disks;
        self
    }

    /// The same process with another network made of this one, such as one that encrypts.
    #[must_use]
    pub fn with_network(mut self, make: impl FnOnce(Arc<dyn Network>) -> Arc<dyn Network>) -> Self {
        self.network = make(self.network);
        self
    }

    /// The real world: the operating system's randomness and sockets, no faults.
    #[must_use]
    pub fn real() -> Self {
        real::runtime()
    }

    /// Whether it is the real world, where what is said to people may have its date.
    #[must_use]
    pub const fn is_real(&self) -> bool {
        self.is_real
    }

    /// The same, for a process of this number: services that share an operating system process are
    /// told apart by it, and in a simulation it is the same each time.
    #[must_use]
    pub fn with_process_id(mut self, process_id: u32) -> Self {
        self.process_id = process_id;
        self.neighbours = Neighbours::default();
        self
    }

    /// The same world, in one process with every runtime that has these neighbours.
    #[must_use]
    pub fn with_neighbours(mut self, neighbours: Neighbours) -> Self {
        self.neighbours = neighbours;
        self
    }

    /// The same world with other fault points, for a test.
    #[must_use]
    pub fn with_faults(mut self, faults: Arc<dyn Faults>) -> Self {
        self.faults = faults;
        self
    }

    /// The process' number, for people to read: the operating system's in the real world, else 0
    /// unless set.
    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.process_id
    }

    /// 64 random bits.
    #[must_use]
    pub fn random_u64(&self) -> u64 {
        self.random.next_u64()
    }

    /// 128 random bits.
    #[must_use]
    pub fn random_u128(&self) -> u128 {
        (u128::from(self.random.next_u64()) << 64) | u128::from(self.random.next_u64())
    }

    /// The source of randomness itself, to seed or wrap a generator with.
    #[must_use]
    pub fn random(&self) -> Arc<dyn Random> {
        Arc::clone(&self.random)
    }

    /// Wall time in milliseconds since 1970, for people to read.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        self.wall.unix_ms()
    }

    /// Returns the pause before the next round of a periodic task: at most `period`, and at least half of it.
    ///
    /// The rounds settle on the wall clock's multiples of `period`. Waking up costs an idle process more than the work
    /// that follows, so tasks that use this share their wake-ups, and so do the services that they call.
    #[must_use]
    pub fn until_tick(&self, period: Duration) -> Duration {
        ticks::pause(self.unix_ms(), period)
    }

    /// The room on the disk that a path is on; none where nobody can tell.
    #[must_use]
    pub fn disk_space(&self, path: &Path) -> Option<DiskSpace> {
        self.disks.of(path)
    }

    /// The services that run in this very process. Clones of a runtime are one process, and two runtimes two.
    #[must_use]
    pub fn neighbours(&self) -> &Neighbours {
        &self.neighbours
    }

    /// The network.
    #[must_use]
    pub fn network(&self) -> &dyn Network {
        &*self.network
    }

    /// Returns the network without the cluster's own encryption, for calls to other systems.
    #[must_use]
    pub fn plain_network(&self) -> &dyn Network {
        &*self.plain_network
    }

    /// Runs work that may wait for a disk on another thread. A simulation has only one, and its disks do not block,
    /// so there the work runs in place.
    pub async fn unblock<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        if !self.is_real {
            return work();
        }
        match tokio::task::spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
            Ok(output) => output,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The process is exiting.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// A rare path is taken, of this name: `<service>.<what>`.
    pub fn mark(&self, mark: impl fmt::Display) {
        self.faults.passed(&mark);
    }

    /// Whether the fault of this name happens here and now.
    #[must_use]
    pub fn fault(&self, point: &'static str) -> bool {
        self.faults.fires(point)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_real_runtime_has_no_faults() {
        let runtime = Runtime::real();
        for point in ["log.ack_before_sync", "bootstrap.default_on_error", ""] {
            assert!(!runtime.fault(point));
        }
    }

    #[test]
    fn the_room_on_a_real_disk_is_known() {
        let space = Runtime::real().disk_space(Path::new("/")).unwrap();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert_eq!(Runtime::real().disk_space(Path::new("/no/such/directory")), None);
    }

    #[test]
    fn random_numbers_differ() {
        let runtime = Runtime::real();
        assert_ne!(runtime.random_u128(), runtime.random_u128());
    }
}
