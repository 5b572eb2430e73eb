//! Directed scenarios: scripts that take the place of a seed's random workloads and faults.
//!
//! A scenario is a text file in `tests/simulation/scenarios`. It begins with settings, which describe the cluster and its
//! users, and continues with steps. The seed still decides timing, keys and placement. After the last step the run is
//! healed and checked like any other. `docs/internals/simulation.md` lists the settings and steps.
//!
//! ```text
//! workloads lists      # a setting
//! wait 500             # steps
//! kill log!proxy.1     # the first log that is not on the commit proxy's node
//! recovered
//! ```
//!
//! | module | job |
//! |---|---|
//! | `roles` | finds the services that a word such as `log!proxy.1` selects |
//! | `steps` | runs the steps beside the users |

mod roles;
mod steps;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_system_config::ShardMap;
use plinth_types::{Key, Tag};

pub(crate) use self::steps::Script;
use crate::cluster::Shape;
use crate::knobs;
use crate::workloads::Workloads;

/// The name under which a step that fails is reported.
pub(crate) const NAME: &str = "scenario";

/// A parsed scenario.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub(crate) shape: Shape,
    pub(crate) workloads: Workloads,
    /// The longest time that a message takes.
    pub(crate) latency: Duration,
    /// Whether a backup runs.
    pub(crate) has_backup: bool,
    /// Whether keys are restored into the running cluster.
    pub(crate) has_restores: bool,
    /// If set, a new cluster whose disks take this long to sync restores the backup after the run.
    pub(crate) restore_sync: Option<Duration>,
    /// The steps, with repetitions written out.
    steps: Vec<String>,
}

impl Scenario {
    /// Reads the scenario with this name.
    ///
    /// # Errors
    /// Its file cannot be read, or has an invalid setting. Steps are checked when they run.
    pub fn load(name: &str) -> anyhow::Result<Scenario> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("scenarios/{name}.txt"));
        let text = std::fs::read_to_string(&path).map_err(anyhow::Error::from);
        text.and_then(|text| Scenario::parse(&text))
            .with_context(|| format!("cannot load {}", path.display()))
    }

    fn parse(text: &str) -> anyhow::Result<Scenario> {
        let mut scenario = Scenario {
            shape: Shape::default(),
            workloads: Workloads::named(&[])?,
            latency: Duration::from_millis(5),
            has_backup: false,
            has_restores: false,
            restore_sync: None,
            steps: Vec::new(),
        };
        // The index of the first step of the open `repeat`, and its count.
        let mut repeat = None;
        for line in text.lines() {
            let words: Vec<&str> =
                line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
            let line = words.join(" ");
            match (words.as_slice(), repeat) {
                ([], _) => {}
                (["repeat", times], None) => repeat = Some((scenario.steps.len(), times.parse()?)),
                (["end"], Some((first, times))) => {
                    let body = scenario.steps.split_off(first);
                    scenario.steps.extend(std::iter::repeat_n(body, times).flatten());
                    repeat = None;
                }
                _ if scenario.steps.is_empty() && scenario.set(&words).context(line.clone())? => {}
                _ => scenario.steps.push(line),
            }
        }
        ensure!(repeat.is_none(), "`repeat` has no `end`");
        scenario.workloads.has_prompt_backup = scenario.has_backup;
        Ok(scenario)
    }

    /// Applies a setting. Returns false if the words are not one.
    fn set(&mut self, words: &[&str]) -> anyhow::Result<bool> {
        let storage = &mut self.shape.tuning.storage;
        match words {
            ["nodes", count] => self.shape.nodes = count.parse()?,
            ["waiting-coordinators", count] => self.shape.waiting = count.parse()?,
            ["latency", ms] => self.latency = millis(ms)?,
            ["workloads", names @ ..] => self.workloads = Workloads::named(names)?,
            ["finite-disks"] => self.shape.has_finite_disks = true,
            ["throttled"] => knobs::throttle(&mut self.shape.tuning),
            ["backup"] => self.has_backup = true,
            ["restores"] => self.has_restores = true,
            ["restore", sync] => self.restore_sync = Some(millis(sync)?),
            ["shards", starts @ ..] => {
                let starts = [Key::default()].into_iter().chain(starts.iter().map(|&it| it.into()));
                self.shape.tuning.first_shards =
                    ShardMap::of_users(starts.zip((1..).map(Tag)).collect());
            }
            // These are not serialized while they have their defaults.
            ["parameter", "majority_commit", value] => {
                self.shape.parameters.majority_commit = value.parse()?;
            }
            ["parameter", "history_ms", ms] => self.shape.parameters.history_ms = ms.parse()?,
            ["parameter", name, value] => {
                let mut parameters = serde_json::to_value(&self.shape.parameters)?;
                let Some(field) = parameters.get_mut(name) else { bail!("unknown parameter") };
                *field = value.parse::<u64>()?.into();
                self.shape.parameters = serde_json::from_value(parameters)?;
            }
            ["storage", "flush_delay", ms] => storage.flush_delay = millis(ms)?,
            ["storage", "pop_pause", ms] => storage.pop_pause = millis(ms)?,
            ["storage", "clear_bytes", bytes] => storage.clear_bytes = bytes.parse()?,
            ["storage", "filed_bytes", bytes] => storage.filed_bytes = bytes.parse()?,
            ["storage", "value_file_bytes", bytes] => storage.value_file_bytes = bytes.parse()?,
            ["storage", "window_bytes", bytes] => storage.window_bytes = bytes.parse()?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns true if a step switches the controls on. Otherwise they are on from the start.
    pub(crate) fn delays_controls(&self) -> bool {
        self.steps.iter().any(|step| step == "controls")
    }
}

fn millis(word: &str) -> anyhow::Result<Duration> {
    Ok(Duration::from_millis(word.parse()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_applied_and_repetitions_written_out() {
        let text =
            "nodes 4 # why\nparameter logs 5\n\nrepeat 2\n  kill  proxy\n  recovered\nend\nheal";
        let scenario = Scenario::parse(text).expect("valid");
        assert_eq!((scenario.shape.nodes, scenario.shape.parameters.logs), (4, 5));
        assert_eq!(scenario.steps, ["kill proxy", "recovered", "kill proxy", "recovered", "heal"]);
    }

    #[test]
    fn invalid_settings_are_refused() {
        for text in ["nodes many", "parameter colour 7", "workloads knitting", "repeat 2\nheal"] {
            assert!(Scenario::parse(text).is_err(), "{text}");
        }
    }
}
