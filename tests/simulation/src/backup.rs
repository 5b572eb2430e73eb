//! A continuous backup runs during every seed, and must restore exactly what readers saw.
//!
//! | module | job |
//! |---|---|
//! | `bucket` | a bucket that fails, stalls, refuses uploads with 409 and loses responses |
//! | `states` | reads the whole database at one version, and replays a backup in memory |
//! | `workload` | starts the backup, records states, and imitates a copy of the cluster |
//! | `restores` | restores keys into the running cluster, cancels some of the restores, and checks each result |
//! | `clocks` | makes clocks wrong for a while, and checks restores by time |
//! | `checks` | compares the backup with each recorded state |
//! | `rebirth` | starts a new cluster from the backup, while its processes are killed |

pub(crate) mod bucket;
mod checks;
mod clocks;
mod rebirth;
mod restores;
pub(crate) mod states;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_backup::{Destinations, Limits, MemoryBucket, Store};
use plinth_node::limits::Tuning;
use plinth_runtime::Runtime;
use plinth_simulation::{Simulation, When};
use plinth_system_config::backup::{Location, Restore};
use plinth_types::Version;

pub(crate) use self::checks::inspect;
pub(crate) use self::clocks::set_clocks;
pub(crate) use self::rebirth::rebirth;
use self::states::State;
pub(crate) use self::workload::{run, start, stop, write_as_copy};
use crate::scenario::Scenario;

/// The name under which violations are reported.
const NAME: &str = "backup";

/// Small objects and commits, so that a few kilobytes make several of each.
pub(crate) const LIMITS: Limits = Limits {
    segment_interval: Duration::from_millis(800),
    object_bytes: 8 << 10,
    scan_rows: 40,
    least_log_bytes: 64 << 10,
    commit_bytes: 3 << 10,
    hold_timeout: Duration::from_secs(10),
};

/// The backup of one run, and what it must restore.
#[derive(Clone)]
pub(crate) struct Backup {
    bucket: MemoryBucket,
    location: Location,
    retention: Duration,
    /// The scenario, if one decides what happens to the backup instead of the seed.
    scenario: Option<Scenario>,
    recorded: Arc<Mutex<Recorded>>,
}

#[derive(Default)]
struct Recorded {
    states: Vec<State>,
    /// The true time at which the regular reads of states began, and their versions.
    reads: Vec<(u64, Version)>,
    has_wrong_clocks: bool,
    /// The state before each restore into the running cluster, oldest first.
    before_restores: Vec<State>,
    /// The last such restore, unless its result is checked.
    attempt: Option<restores::Attempt>,
    /// The states that the final checks have restored, and a copy of the bucket at that time.
    restorable: Option<(Vec<(Restore, State)>, MemoryBucket)>,
}

impl Backup {
    /// Draws the backup's settings, and makes gateways use a faulty bucket and small objects.
    pub(crate) fn new(
        world: &Simulation,
        tuning: &mut Tuning,
        scenario: Option<&Scenario>,
    ) -> Backup {
        let random = world.random("backup");
        let key_file = random.next_u64().is_multiple_of(2).then(|| "/key".to_owned());
        let location = Location { url: "s3://backup".to_owned(), key_file, ..Location::default() };
        let expires = random.next_u64().is_multiple_of(3) && scenario.is_none();
        let retention = Duration::from_secs(if expires { 4 } else { 3_600 });
        let backup = Backup {
            bucket: MemoryBucket::default(),
            location,
            retention,
            scenario: scenario.cloned(),
            recorded: Arc::default(),
        };
        backup.configure(world, tuning, &backup.bucket);
        backup
    }

    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.recorded.lock()
    }

    /// Opens a bucket without its faults.
    async fn open(&self, runtime: &Runtime, bucket: &MemoryBucket) -> anyhow::Result<Store> {
        let destinations: Arc<dyn Destinations> = Arc::new(bucket.clone());
        Ok(Store::open(runtime, &destinations, &self.location).await?)
    }

    fn configure(&self, world: &Simulation, tuning: &mut Tuning, bucket: &MemoryBucket) {
        let faults = [
            ("bucket.fails", 60),
            ("bucket.loses_response", 60),
            ("bucket.stalls", 100),
            ("bucket.conflicts", 20),
        ];
        for (point, one_in) in faults.into_iter().filter(|_| self.scenario.is_none()) {
            world.faults().switch_on(point, When::OneIn(one_in));
        }
        tuning.destinations =
            Arc::new(bucket::Faulty { bucket: bucket.clone(), runtime: world.runtime("bucket") });
        tuning.backup = LIMITS;
    }
}
