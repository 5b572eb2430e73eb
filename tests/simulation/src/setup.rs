//! The kinds of history that a seed can have.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use plinth_node::limits::Tuning;
use plinth_simulation::{Faults, When};
use plinth_system_config::Parameters;

use crate::cluster::Shape;
use crate::liveness::probes::VALUE_BYTES;
use crate::liveness::{LIMIT_BYTES, Pressure, STORAGE_LOST_MS};
use crate::scenario::Scenario;
use crate::standby::StandbyScript;
use crate::variant::Variant;

/// Which of sixteen seeds is about what is rare.
pub(crate) const RARE: u64 = 9;
/// How long a recovery waits for further logs, in milliseconds, where disks of logs go back to what they had: only
/// by what the others know is one of those found out.
pub(crate) const PATIENT_MS: u64 = 1_000;

/// What a history is like, apart from its seed.
#[derive(Clone, Debug)]
pub struct Setup {
    /// How large the cluster is.
    pub shape: Shape,
    /// How long things break.
    pub chaos: RangeInclusive<Duration>,
    /// Deliberate faults that are switched on from the beginning.
    pub controls: Vec<(String, When)>,
    /// The kinds of what befalls the cluster, by their names; without any the seed chooses.
    pub faults: Vec<String>,
    /// Whether the seed turns knobs ([`crate::knobs`]).
    pub knobs: bool,
    /// The moment from which on, for a while, messages overtake others.
    pub overtaking: Option<Duration>,
    /// How many of the last events are kept as text, to compare two runs.
    pub kept_events: usize,
    /// Whether a node that has data is lost for good meanwhile, so that another one must take a copy.
    pub loses_a_node: bool,
    /// Whether parameters are changed meanwhile; without it the seed decides.
    pub changes_parameters: Option<bool>,
    /// Whether nodes are drained and removed meanwhile.
    pub drains_nodes: bool,
    /// Whether coordinators join and leave meanwhile.
    pub changes_members: bool,
    /// Whether the cluster begins with several shards, at random boundaries.
    pub has_fixed_shards: bool,
    /// Whether shards are split, merged and moved meanwhile.
    pub changes_shards: bool,
    /// Whether the director exaggerates the load until the faults end, so that it splits and moves shards for it.
    pub balances_load: bool,
    /// If set, the liveness mode follows the random faults, with this limit for an absent storage's backlog.
    pub lasting: Option<Pressure>,
    /// The script that replaces the seed's choice of workloads and faults.
    pub scenario: Option<Scenario>,
    /// The variant that this setup belongs to.
    pub variant: Option<Variant>,
    /// True if a primary and its standby run afterwards, in a simulation of their own.
    pub adds_standby: bool,
    /// The script of a primary and its standby that run instead. Only the controls and the kept events apply to them.
    pub standby: Option<StandbyScript>,
}

/// Parses `POINT`, which fires always, or `POINT=N`, which fires one time in N.
///
/// # Errors
/// N is not a positive number.
pub fn parse_point(text: &str) -> anyhow::Result<(String, When)> {
    let Some((point, times)) = text.split_once('=') else {
        return Ok((text.to_owned(), When::Always));
    };
    let times = times.parse().with_context(|| format!("{text}: =N is not a number"))?;
    ensure!(times > 0, "{text}: one time in 0 is never");
    Ok((point.to_owned(), When::OneIn(times)))
}

/// Switches on `POINT` everywhere, or `POINT@SERVICE` at that service.
pub(crate) fn switch_on(faults: &Faults, control: &str, when: When) {
    match control.split_once('@') {
        Some((point, service)) => faults.switch_on_at(service, point, when),
        None => faults.switch_on(control, when),
    }
}

impl Setup {
    /// Returns the default setup of a seed. One seed in sixteen has rare faults, and one in seven of the others is a
    /// [`Variant`] with an operator or few copies. Two in nine of the remaining seeds have lasting faults, and then one in
    /// seventeen has tenants. Of the rest, about one in eight each loses a node, drains nodes, changes parameters, changes
    /// coordinators and changes shards, and one in sixteen each has fixed shards and balances load. Three in
    /// forty of them are about value files, and one in forty moves from etcd. One seed in six adds a standby.
    #[must_use]
    pub fn of(seed: u64) -> Setup {
        Setup { adds_standby: seed % 6 == 2, ..Setup::of_cluster(seed) }
    }

    fn of_cluster(seed: u64) -> Setup {
        if let Some(variant) = Variant::of(seed).filter(|_| seed % 16 != RARE) {
            return variant.setup(seed);
        }
        // Nine shares no factor with the other moduli, and these two remainders never add a standby.
        if matches!(seed % 9, 1 | 4) && seed % 16 != RARE {
            return Variant::Lasting.setup(seed);
        }
        if seed.is_multiple_of(17) && seed % 16 != RARE {
            return Variant::Tenants.setup(seed);
        }
        match seed % 16 {
            0 | 8 => Setup::losing_a_node(),
            2 | 10 => Setup::draining_nodes(),
            6 | 14 => Setup::changing_members(),
            4 | 12 => Setup { changes_parameters: Some(true), ..Setup::default() },
            3 | 13 => Setup::changing_shards(seed / 16),
            5 => Setup::with_fixed_shards(),
            11 => Setup::balancing_load(),
            7 | 15 => match seed / 64 % 5 {
                1 => Variant::Follow.setup(seed),
                2 => Variant::TightDeletion.setup(seed),
                3 => Variant::TightOverwrites.setup(seed),
                4 => Variant::DamagedValues.setup(seed),
                _ => Setup::default(),
            },
            RARE => Setup::rare(seed / 16),
            _ => Setup::default(),
        }
    }

    /// Returns true for the three seeds in four whose cluster commits on a majority of the logs, if its format level allows.
    #[must_use]
    pub const fn uses_majority(seed: u64) -> bool {
        // A remainder would be tied to those that choose the seed's setup and latency.
        seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 62 != 0
    }

    /// Returns the setup that runs a scenario.
    #[must_use]
    pub fn directed(scenario: Scenario) -> Setup {
        let shape = scenario.shape.clone();
        Setup { shape, knobs: false, scenario: Some(scenario), ..Setup::default() }
    }

    /// Returns true if a greedy and a modest tenant are the only users.
    pub(crate) fn has_tenants(&self) -> bool {
        match &self.scenario {
            Some(scenario) => scenario.workloads.has_tenants,
            None => self.variant == Some(Variant::Tenants),
        }
    }

    /// Returns true if the operator is the only user.
    pub(crate) fn replaces_workloads(&self) -> bool {
        self.variant.is_some_and(Variant::replaces_workloads)
    }

    /// Controls of other parts run without a backup, which would only slow them down.
    pub(crate) fn has_backup(&self) -> bool {
        if let Some(scenario) = &self.scenario {
            return scenario.has_backup;
        }
        // The time that this saves pays for the lasting faults, the tenants' floods, and the large values.
        if self.lasting.is_some() || self.has_tenants() || self.replaces_workloads() {
            return false;
        }
        let allowed = [
            "backup.",
            "restoring",
            "storage.small_pages",
            "storage.slow_copy",
            "storage.interrupted_group",
        ];
        self.controls.iter().all(|(control, _)| allowed.iter().any(|part| control.contains(part)))
    }

    /// A few kinds of fault, and often, that lead to what other seeds hardly ever meet: a director that
    /// is stopped in a short phase, disks that go back to what they had before.
    #[must_use]
    pub fn rare(number: u64) -> Setup {
        let setup = |faults: &[&str]| Setup {
            faults: faults.iter().map(|fault| (*fault).to_owned()).collect(),
            ..Setup::default()
        };
        match number % 4 {
            0 => setup(&["kill", "stop directors"]),
            1 => {
                let parameters =
                    Parameters { rejoin_grace_ms: PATIENT_MS, ..Parameters::default() };
                let shape = Shape { parameters, ..Shape::default() };
                let setup = setup(&["kill", "kill several", "delay", "rolled-back log"]);
                Setup { shape, changes_parameters: Some(false), ..setup }
            }
            2 => Setup {
                chaos: Duration::from_secs(12)..=Duration::from_secs(18),
                ..setup(&["kill", "power loss", "rolled-back coordinators"])
            },
            // A storage that is found to have lost something takes a copy again, and may lose part of that, too.
            _ => {
                let Setup { shape, chaos, controls, .. } = Setup::losing_a_node();
                let shape = Shape { nodes: 3, ..shape };
                let rest = setup(&["kill", "slow disk", "rolled-back storage"]);
                let (knobs, changes_parameters) = (false, Some(false));
                Setup { shape, chaos, controls, knobs, changes_parameters, ..rest }
            }
        }
    }

    /// A cluster of four nodes that loses one for good. What else befalls it leaves it a chance:
    /// nothing takes the disks of others, or all power.
    #[must_use]
    pub fn losing_a_node() -> Setup {
        let parameters = Parameters { storage_lost_ms: 1_500, ..Parameters::default() };
        Setup {
            shape: Shape { nodes: 4, parameters, ..Shape::default() },
            chaos: Duration::from_secs(9)..=Duration::from_secs(16),
            // So that the little data makes many pages, and things break between them.
            controls: [
                ("storage.small_pages", When::Always),
                ("storage.slow_copy", When::OneIn(20)),
                ("storage.interrupted_group", When::OneIn(10)),
            ]
            .map(|(point, when)| (point.to_owned(), when))
            .to_vec(),
            loses_a_node: true,
            // A config team of two, which is one of them, does not outlive the loss of one.
            knobs: false,
            changes_parameters: Some(false),
            ..Setup::default()
        }
    }

    /// A cluster with the parameters of a new one and finite disks, which must serve while faults last.
    #[must_use]
    pub fn lasting(seed: u64) -> Setup {
        // The highest bits of this product decide about the majority.
        let draw = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let (nodes, coordinators) =
            [(3, 3), (3, 3), (3, 3), (4, 3), (5, 5), (5, 5)][(draw % 6) as usize];
        let pressures = [Pressure::None, Pressure::None, Pressure::Backlog, Pressure::Space];
        let pressure = pressures[(draw / 6 % 4) as usize];

        let mut parameters = Parameters {
            storage_lost_ms: STORAGE_LOST_MS,
            // The seed switches it on.
            majority_commit: 0,
            ..Parameters::of_new_cluster()
        };
        if pressure == Pressure::Backlog {
            parameters.max_log_backlog_bytes = LIMIT_BYTES;
        }

        // Three things would each fill a tight disk: history, the large values that were overwritten in the last ten
        // seconds, and the garbage that a log tolerates, which is a quarter of its memory.
        let mut tuning = Tuning::default();
        if pressure == Pressure::Space {
            parameters.history_ms = 2_000;
            tuning.storage.filed_bytes = 2 * VALUE_BYTES;
            tuning.log.memory_bytes = 128 << 10;
        }

        Setup {
            shape: Shape {
                nodes,
                coordinators,
                parameters,
                tuning,
                has_finite_disks: true,
                ..Shape::default()
            },
            chaos: Duration::from_secs(3)..=Duration::from_secs(6),
            // The guarantees name the sufficient nodes for the default parameters.
            knobs: false,
            changes_parameters: Some(false),
            has_fixed_shards: (draw / 24).is_multiple_of(3),
            lasting: Some(pressure),
            ..Setup::default()
        }
    }

    /// A cluster of four nodes that are drained, used again and removed all the while.
    #[must_use]
    pub fn draining_nodes() -> Setup {
        let parameters = Parameters { storage_lost_ms: 5_000, ..Parameters::default() };
        Setup {
            shape: Shape { nodes: 4, parameters, ..Shape::default() },
            chaos: Duration::from_secs(10)..=Duration::from_secs(20),
            // A config team of two, which is one of them, can't change its members.
            knobs: false,
            changes_parameters: Some(false),
            drains_nodes: true,
            ..Setup::default()
        }
    }

    /// Four nodes with several shards from the start.
    #[must_use]
    pub fn with_fixed_shards() -> Setup {
        let shape = Shape { nodes: 4, ..Shape::default() };
        Setup { shape, has_fixed_shards: true, ..Setup::default() }
    }

    /// Five nodes with one shard, which only its load can split.
    #[must_use]
    pub fn balancing_load() -> Setup {
        let parameters = Parameters { history_ms: 60_000, ..Parameters::default() };
        Setup {
            shape: Shape { nodes: 5, parameters, ..Shape::default() },
            // A split needs some seconds without a recovery, which changes of parameters would not leave.
            chaos: Duration::from_secs(16)..=Duration::from_secs(24),
            changes_parameters: Some(false),
            balances_load: true,
            ..Setup::default()
        }
    }

    /// Five nodes whose shards are split, merged and moved, by orders and automatically. Depending on `variant`, a node
    /// is also lost, or nodes are drained.
    #[must_use]
    pub fn changing_shards(variant: u64) -> Setup {
        let mut setup = match variant % 4 {
            2 => Setup::losing_a_node(),
            3 => Setup::draining_nodes(),
            _ => Setup {
                chaos: Duration::from_secs(9)..=Duration::from_secs(16),
                ..Setup::default()
            },
        };
        setup.shape.nodes = 5;
        // A run writes only kilobytes.
        setup.shape.parameters.shard_bytes = 4_096;
        setup.shape.parameters.history_ms = 60_000;
        Setup { changes_shards: true, has_fixed_shards: variant % 3 == 1, ..setup }
    }

    /// A cluster of five nodes whose coordinators join and leave all the while: three at the beginning,
    /// and two more that wait. Whatever a seed has may befall it. All coordinators may lose their disks in
    /// the middle of a change: the configuration names both memberships then, in storage and in the logs,
    /// and a founding needs a majority of each. One node's disk may be damaged: the workload leaves the
    /// group three members that no order is about, so that those who stay are a majority.
    #[must_use]
    pub fn changing_members() -> Setup {
        Setup {
            shape: Shape { nodes: 5, waiting: 2, ..Shape::default() },
            chaos: Duration::from_secs(12)..=Duration::from_secs(22),
            changes_members: true,
            ..Setup::default()
        }
    }
}

impl Default for Setup {
    fn default() -> Self {
        Setup {
            shape: Shape::default(),
            chaos: Duration::from_secs(4)..=Duration::from_secs(9),
            controls: Vec::new(),
            faults: Vec::new(),
            knobs: true,
            overtaking: None,
            kept_events: 0,
            loses_a_node: false,
            changes_parameters: None,
            drains_nodes: false,
            changes_members: false,
            has_fixed_shards: false,
            changes_shards: false,
            balances_load: false,
            lasting: None,
            scenario: None,
            variant: None,
            adds_standby: false,
            standby: None,
        }
    }
}
