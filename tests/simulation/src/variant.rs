//! Variants of a seed: clusters with few copies, losses that need an operator, old format levels,
//! lasting faults, tenants, trouble with value files, and a move from etcd.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use plinth_simulation::When;
use plinth_system_config::PREVIOUS_RELEASE_LEVEL;

use crate::operator::shape_tight_disks;
use crate::setup::Setup;

/// One seed in this many is a variant. It shares no factor with the moduli that choose a seed's latency and setup.
const SHARE: u64 = 7;
/// The seeds of variants form this many parts: one for each variant before [`Variant::Level4`], and
/// the others for the [`OLD_LEVELS`]. The number shares no factor with those moduli either.
/// [`Variant::Lasting`] and all later variants have shares of their own.
const SHARING: u64 = 13;
/// These take turns in their parts.
const OLD_LEVELS: [Variant; 6] = [
    Variant::Level4,
    Variant::Level7,
    Variant::Level11,
    Variant::Level17,
    Variant::Level22,
    Variant::Level27,
];
/// The faults beside a loss that an operator repairs. None of them destroys data.
const HARMLESS: [&str; 9] = [
    "kill",
    "kill several",
    "power loss",
    "cut",
    "delay",
    "drop replies",
    "slow disk",
    "lagging log",
    "cut log",
];

/// What a seed is about, beside its random workloads and faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Variant {
    /// Shards with one copy are split, merged and moved.
    OneCopy,
    /// Shards with two copies are split, merged and moved.
    TwoCopies,
    /// A shard loses every copy, and is abandoned.
    Abandon,
    /// Every log is lost, or all but one of a majority layout, and sometimes a shard too. A manual recovery continues from
    /// the storages.
    LostLogs,
    /// Two of the config team's three storages are lost. A manual recovery continues with the third.
    LostConfigTeam,
    /// Only the logs keep the configuration while shards change. A manual recovery may be needed.
    LostConfig,
    /// The cluster starts from disks of format level 4, and its level is raised during the faults.
    #[value(name = "level-4")]
    Level4,
    /// The cluster starts from disks of format level 7.
    #[value(name = "level-7")]
    Level7,
    /// The cluster starts from disks of format level 11, with several shards.
    #[value(name = "level-11")]
    Level11,
    /// The cluster starts from disks of format level 17, with large values in a table.
    #[value(name = "level-17")]
    Level17,
    /// The cluster starts from disks of format level 22, with several shards and the majority commit.
    #[value(name = "level-22")]
    Level22,
    /// The cluster is founded at the previous release's format level, which is raised during the faults.
    #[value(name = "level-27")]
    Level27,
    /// Only a sufficient set of nodes is repaired, and must serve while the other faults last.
    Lasting,
    /// A greedy tenant floods the gateways beside a modest one.
    Tenants,
    /// Tenants whose values share files fill the disks, and one of them is deleted.
    TightDeletion,
    /// One of those tenants overwrites more than the disks have space for.
    TightOverwrites,
    /// Single values are damaged on every replica, while clients read and overwrite them.
    DamagedValues,
    /// The cluster follows a model of etcd, forwards writes to it, and takes over.
    Follow,
}

impl Variant {
    /// Returns the variant that a seed draws by itself.
    pub(crate) fn of(seed: u64) -> Option<Variant> {
        if !seed.is_multiple_of(SHARE) {
            return None;
        }

        let part = seed / SHARE % SHARING;
        if part < Variant::Level4 as u64 {
            return Some(Variant::value_variants()[part as usize]);
        }
        let turn = (SHARING - Variant::Level4 as u64) * (seed / (SHARE * SHARING)) + part;
        Some(OLD_LEVELS[(turn % OLD_LEVELS.len() as u64) as usize])
    }

    /// Returns the setup of a seed of this variant.
    #[must_use]
    pub fn setup(self, seed: u64) -> Setup {
        // It counts up both in consecutive seeds and in those that draw this variant.
        let number = seed / (SHARE * SHARING) + seed % SHARE;
        let setup = match self {
            // A lost node would take the only copy with it.
            Variant::OneCopy if number % 4 == 2 => copies(1, Setup::changing_shards(0)),
            Variant::OneCopy => copies(1, Setup::changing_shards(number)),
            Variant::TwoCopies => copies(2, Setup::changing_shards(number)),
            Variant::Abandon => with_spare_nodes(1 + (number % 2) as u32),
            Variant::LostLogs => {
                let mut setup = with_spare_nodes(1 + (number % 3) as u32);
                // Only commits that no storage has flushed are lost.
                setup.shape.tuning.storage.flush_delay = Duration::from_secs(1);
                setup
            }
            Variant::LostConfigTeam => {
                let mut setup = harmless(Setup::default());
                setup.shape.parameters.storage_lost_ms = 6_000;
                setup
            }
            Variant::LostConfig => harmless(Setup::changing_shards(number % 2)),
            Variant::Level4 => recorded(4, number),
            Variant::Level7 => recorded(7, number),
            Variant::Level11 => recorded(11, number),
            Variant::Level17 => recorded(17, number),
            Variant::Level22 => recorded(22, number),
            Variant::Level27 => {
                let mut setup = Setup::changing_shards(number % 2);
                setup.shape.tuning.first_level = PREVIOUS_RELEASE_LEVEL;
                setup
            }
            Variant::Lasting => Setup::lasting(seed),
            // With the knobs' small queues, the cluster itself would refuse the modest tenant.
            Variant::Tenants => Setup { knobs: false, ..Setup::default() },
            Variant::TightDeletion | Variant::TightOverwrites => {
                let mut setup = with_crashes();
                shape_tight_disks(&mut setup.shape);
                setup
            }
            Variant::DamagedValues => with_crashes(),
            Variant::Follow => Setup { knobs: false, ..Setup::default() },
        };
        Setup { variant: Some(self), changes_parameters: Some(false), ..setup }
    }

    /// Returns true if the operator is the only user.
    pub(crate) const fn replaces_workloads(self) -> bool {
        matches!(
            self,
            Variant::TightDeletion
                | Variant::TightOverwrites
                | Variant::DamagedValues
                | Variant::Follow
        )
    }

    /// Returns true if faults continue until an operator has finished.
    pub(crate) const fn has_operator(self) -> bool {
        !matches!(self, Variant::OneCopy | Variant::TwoCopies | Variant::Lasting | Variant::Tenants)
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Sets the replication, and leaves out the knobs, which would change it.
fn copies(replication: u32, mut setup: Setup) -> Setup {
    setup.shape.parameters.replication = replication;
    Setup { knobs: false, ..setup }
}

/// The recording decides the nodes and the parameters.
fn recorded(level: u32, number: u64) -> Setup {
    // Faults last long enough for several attempts at the first recovery.
    let chaos = Duration::from_secs(12)..=Duration::from_secs(18);
    let mut setup = Setup { chaos, changes_shards: true, ..Setup::default() };
    setup.shape.recorded_level = Some(level);

    // The conversion of rows then takes seconds instead of one write, so that faults meet it.
    if !number.is_multiple_of(3) {
        setup.controls.push(("storage.small_pages".to_owned(), When::Always));
    }
    setup
}

fn harmless(setup: Setup) -> Setup {
    Setup { faults: HARMLESS.map(str::to_owned).to_vec(), knobs: false, ..setup }
}

/// The faults are kills and power cuts, which stay frequent while the operator allows them.
fn with_crashes() -> Setup {
    let faults = ["kill", "kill several", "power loss"].map(str::to_owned).to_vec();
    let chaos = Duration::from_secs(20)..=Duration::from_secs(35);
    Setup { faults, chaos, knobs: false, ..Setup::default() }
}

/// With one or two copies, the cluster has that many nodes beside those of the config team.
fn with_spare_nodes(replication: u32) -> Setup {
    let mut setup = copies(replication, harmless(Setup::default()));
    setup.shape.nodes = 3 + replication % 3;
    setup
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_variant_has_seeds_with_and_without_the_majority() {
        let majority = (1..=1_000).filter(|seed| Setup::uses_majority(*seed)).count();
        assert!((740..=760).contains(&majority), "{majority}");

        for variant in Variant::value_variants() {
            let seeds = (1..=1_000).filter(|seed| Setup::of(*seed).variant == Some(*variant));
            let (with, without): (Vec<u64>, Vec<u64>) =
                seeds.partition(|seed| Setup::uses_majority(*seed));
            assert!(!with.is_empty() && !without.is_empty(), "{variant}");
        }
    }

    #[test]
    fn a_thousand_seeds_draw_every_variant_ten_times() {
        for variant in Variant::value_variants() {
            let seeds = (1..=1_000).filter(|seed| Setup::of(*seed).variant == Some(*variant));
            assert!(seeds.count() >= 10, "{variant}");
        }
    }
}
