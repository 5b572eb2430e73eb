//! Tells a silent process from a silent node, and both from a director that is cut off, by the other components' heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_types::{NodeId, ServiceRef};
use tokio::time::Instant;

use crate::epoch::fatal::{Evidence, Fatal};

/// The time of the last heartbeat from each node with a component. A clone refers to the same times.
#[derive(Clone)]
pub(super) struct Heartbeats(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl Heartbeats {
    pub(super) fn new<'a>(nodes: impl Iterator<Item = &'a NodeId>) -> Heartbeats {
        let now = Instant::now();
        Heartbeats(Arc::new(Mutex::new(nodes.map(|node| (node.clone(), now)).collect())))
    }

    pub(super) fn record(&self, node: &NodeId) {
        if let Some(last) = self.0.lock().get_mut(node) {
            *last = Instant::now();
        }
    }

    /// Returns the cause for ending the epoch, once `service` has been silent for `silence`. `own` is the director's node.
    pub(super) fn explain(&self, own: &NodeId, service: &ServiceRef, silence: Duration) -> Fatal {
        // Components that fell silent together reach their timeouts up to one heartbeat apart.
        let heard = self.0.lock();
        let quiet = heard.iter().filter(|(_, last)| last.elapsed() > silence / 2);
        let quiet: BTreeSet<&NodeId> = quiet.map(|(node, _)| node).collect();
        let remote: BTreeSet<&NodeId> = heard.keys().filter(|node| *node != own).collect();

        let what = format!("was silent for {} ms", silence.as_millis());
        let fatal = Fatal::of(service, &what);
        if remote.len() > 1 && remote.is_subset(&quiet) {
            let reason = "it was cut off from the other nodes".to_owned();
            let fatal = Fatal { suspects: Vec::new(), ..fatal };
            fatal.with(Evidence::Nodes { nodes: vec![own.clone()], reason })
        } else if quiet.contains(&service.node) {
            let nodes = quiet.into_iter().cloned().collect();
            fatal.with(Evidence::Nodes { nodes, reason: format!("it {what}") })
        } else {
            fatal.with(Evidence::Unresponsive(service.clone()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::service;

    /// Returns whom a director on `node-1` blames for a silent log on `node-3`.
    fn blamed(quiet: &[&str]) -> Vec<String> {
        let silence = Duration::from_secs(10);
        let heard = ["node-1", "node-2", "node-3"].map(|node| {
            let age = if quiet.contains(&node) { silence } else { Duration::ZERO };
            (node.parse::<NodeId>().unwrap(), Instant::now() - age)
        });
        let heartbeats = Heartbeats(Arc::new(Mutex::new(heard.into())));

        let own = service("director-1@node-1").node;
        match *heartbeats.explain(&own, &service("log-1@node-3"), silence).evidence.unwrap() {
            Evidence::Nodes { nodes, .. } => nodes.iter().map(ToString::to_string).collect(),
            Evidence::Unresponsive(service) => vec![service.to_string()],
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn silence_is_blamed_on_the_process_its_node_or_the_directors_node() {
        assert_eq!(blamed(&[]), ["log-1@node-3"]);
        assert_eq!(blamed(&["node-3"]), ["node-3"]);
        assert_eq!(blamed(&["node-2", "node-3"]), ["node-1"]);
    }
}
