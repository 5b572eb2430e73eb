//! Decides what recruiting does after a round of probes. Pure.

use plinth_types::{NodeId, ServiceKind, ServiceRef};

use super::placement::{Placement, Site};

/// The services and nodes that may still come by themselves, and that there is time to wait for.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    /// A log that is opening its store.
    pub(super) log: Option<ServiceRef>,
    /// Known nodes that have not reported yet, or are still starting their workers.
    pub(super) nodes: Vec<NodeId>,
}

/// The next step of recruiting.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Every seat has a running worker.
    Take(Placement),
    /// A log that cannot open its store exits and is restarted again and again, so it is not recruited before it is open.
    WaitForLog(ServiceRef),
    /// A known node may still report. Its workers are preferred to new ones.
    WaitForNodes(Vec<NodeId>),
    /// Foremen must start the missing workers.
    Make(Placement),
    /// No node can fill a seat, for this reason.
    Stall(String),
}

pub(super) fn next(placed: Result<Placement, String>, awaited: Awaited) -> Step {
    let awaited_log = awaited.log.filter(|_| lacks_a_log(&placed));
    match (placed, awaited_log) {
        (Ok(placement), _) if placement.to_make().next().is_none() => Step::Take(placement),
        (_, Some(log)) => Step::WaitForLog(log),
        _ if !awaited.nodes.is_empty() => Step::WaitForNodes(awaited.nodes),
        (Ok(placement), None) => Step::Make(placement),
        (Err(lacking), None) => Step::Stall(lacking),
    }
}

/// Returns true if there are avoided nodes, and the others cannot fill every seat.
pub(super) fn needs_avoided(placed: &Result<Placement, String>, sites: &[Site]) -> bool {
    let mut avoided = sites.iter().filter(|site| site.avoided);
    avoided.any(|site| {
        placed.as_ref().map_or(true, |placement| {
            placement.seats.values().flatten().any(|seat| seat.service().node == site.node)
        })
    })
}

/// Returns true if a log may be among the missing workers.
pub(super) fn lacks_a_log(placed: &Result<Placement, String>) -> bool {
    placed.as_ref().map_or(true, |placement| {
        placement.to_make().any(|service| service.kind() == ServiceKind::Log)
    })
}

#[cfg(test)]
mod tests {
    use super::super::placement::Seat;
    use super::*;
    use crate::samples::service;

    fn lacking(name: &str) -> Placement {
        let service = service(name);
        let seats = [(service.kind(), vec![Seat::Make { service }])].into();
        Placement { seats, degraded: Vec::new() }
    }

    #[test]
    fn recruiting_waits_only_for_what_could_fill_a_vacancy() {
        let (log, node) = (service("log-1@node-2"), service("log-1@node-3").node);
        let awaited = || Awaited { log: Some(log.clone()), nodes: vec![node.clone()] };

        let complete = Placement::default();
        assert_eq!(next(Ok(complete.clone()), awaited()), Step::Take(complete));
        assert_eq!(next(Ok(lacking("log-2@node-1")), awaited()), Step::WaitForLog(log.clone()));

        let resolver = lacking("resolver-1@node-1");
        assert_eq!(next(Ok(resolver.clone()), awaited()), Step::WaitForNodes(vec![node.clone()]));
        assert_eq!(next(Ok(resolver.clone()), Awaited::default()), Step::Make(resolver));
        assert_eq!(next(Err("no log".into()), Awaited::default()), Step::Stall("no log".into()));
    }
}
