//! An hour of every node's resources, for the console's charts.
//!
//! The gateway fetches the nodes' reports every few seconds for its findings, so the history costs no request. It lives in
//! the gateway's memory, and therefore outlasts recoveries and the nodes that it describes. A node takes 12 kB.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use plinth_api::resources::{NodeResources, NodeSeries, ResourceHistory};
use plinth_types::NodeId;
use tokio::time::Instant;

use super::traffic::{HOUR_INTERVAL_MS, HOUR_SAMPLES};

/// The values of one interval, in the order of the fields of [`NodeSeries`].
type Sample = [Option<u32>; 4];

/// Keeps an hour of samples of each node's resources.
pub struct ResourceRecorder {
    started: Instant,
    samples: Mutex<Samples>,
}

impl ResourceRecorder {
    pub(crate) fn new() -> ResourceRecorder {
        ResourceRecorder { started: Instant::now(), samples: Mutex::default() }
    }

    pub(super) fn record(&self, node: &NodeId, resources: &NodeResources) {
        let mut samples = self.samples.lock();
        samples.advance(self.interval());
        samples.add(node, resources);
    }

    /// Returns each node's samples, up to now.
    pub fn history(&self) -> ResourceHistory {
        let mut samples = self.samples.lock();
        samples.advance(self.interval());
        ResourceHistory { interval_ms: HOUR_INTERVAL_MS, nodes: samples.series() }
    }

    fn interval(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 / HOUR_INTERVAL_MS
    }
}

#[derive(Default)]
struct Samples {
    /// The number of the interval in progress.
    interval: u64,
    /// Each node's samples, beginning with that interval.
    nodes: BTreeMap<NodeId, VecDeque<Sample>>,
}

impl Samples {
    /// Begins an interval, and forgets the nodes that have been silent for an hour.
    fn advance(&mut self, interval: u64) {
        let steps = interval.saturating_sub(self.interval).min(HOUR_SAMPLES as u64);
        if steps == 0 {
            return;
        }

        self.interval = interval;
        self.nodes.retain(|_, samples| {
            samples.truncate(HOUR_SAMPLES - steps as usize);
            (0..steps).for_each(|_| samples.push_front(Sample::default()));
            samples.iter().any(|sample| *sample != Sample::default())
        });
    }

    fn add(&mut self, node: &NodeId, resources: &NodeResources) {
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let values = [
            Some(resources.cpu_millicores),
            Some(resources.cpu_wait_percent),
            Some(narrow(resources.memory_bytes >> 20)),
            resources.sync_ms.map(narrow),
        ];

        let first = || VecDeque::from([Sample::default()]);
        let samples = self.nodes.entry(node.clone()).or_insert_with(first);
        for (highest, value) in samples[0].iter_mut().zip(values) {
            *highest = value.max(*highest);
        }
    }

    fn series(&self) -> Vec<NodeSeries> {
        let series = self.nodes.iter().map(|(node, samples)| {
            let [cpu_millicores, cpu_wait_percent, memory_mib, sync_ms] = [0_usize, 1, 2, 3]
                .map(|column| Vec::from_iter(samples.iter().map(|it| it[column])));
            NodeSeries { node: node.clone(), cpu_millicores, cpu_wait_percent, memory_mib, sync_ms }
        });
        series.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_keeps_its_peak_and_a_silent_node_has_gaps_until_it_is_forgotten() {
        let node: NodeId = "a".parse().unwrap();
        let mut samples = Samples::default();
        let mut add = |interval, cpu_millicores| {
            samples.advance(interval);
            samples.add(&node, &NodeResources { cpu_millicores, ..NodeResources::default() });
        };
        add(0, 700);
        add(0, 100);
        add(2, 300);
        assert_eq!(samples.series()[0].cpu_millicores, [Some(300), None, Some(700)]);

        samples.advance(HOUR_SAMPLES as u64 + 1);
        let values = samples.series().remove(0).cpu_millicores;
        assert_eq!((values.len(), values.last()), (HOUR_SAMPLES, Some(&Some(300))));

        samples.advance(10 * HOUR_SAMPLES as u64);
        assert!(samples.series().is_empty());
    }
}
