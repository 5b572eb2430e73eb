//! The epoch that this crate's unit tests share.

use plinth_api::commit_proxy::{Assignment, LogPeer, Peer, ResolverPeer};
use plinth_system_config::ShardMap;
use plinth_types::{Epoch, Incarnation, Key, KeyRange, Pid, Tag, VERSION_GAP, Version};

use crate::command::PeerFailure;

pub(crate) const EPOCH: Epoch = Epoch(7);
pub(crate) const RV: Version = Version(300);
pub(crate) const FIRST: Version = Version(300 + VERSION_GAP);
pub(crate) const DIRECTOR: Incarnation = Incarnation(5);

pub(crate) fn peer(service: &str) -> Peer {
    let service: plinth_types::ServiceRef = service.parse().unwrap();
    let pid = Pid {
        node: service.node.clone(),
        os_pid: 1,
        incarnation: Incarnation(1),
        address: "node:1".to_owned(),
    };
    Peer { service, pid }
}

pub(crate) fn assignment(epoch: Epoch) -> Assignment {
    let tags = vec![Tag::SYSTEM, Tag(1)];
    Assignment {
        epoch,
        director: DIRECTOR,
        recovery_version: RV,
        first_version: FIRST,
        sequencer: peer("sequencer-1@a"),
        resolvers: vec![
            ResolverPeer {
                peer: peer("resolver-1@a"),
                range: KeyRange::new(Key::default(), "m".into()),
            },
            ResolverPeer {
                peer: peer("resolver-1@b"),
                range: KeyRange { from: "m".into(), to: None },
            },
        ],
        logs: vec![
            LogPeer { peer: peer("log-1@a"), tags: tags.clone() },
            LogPeer { peer: peer("log-1@b"), tags },
        ],
        shards: ShardMap::initial(),
        peer_timeout_ms: 1_000,
        is_only_proxy: false,
        unique_versions: true,
        row_fields: true,
        large_values: true,
        majority: false,
        records_last_change: true,
        omits_lease_rows: true,
    }
}

/// Returns a failure of the log at this position.
pub(crate) fn log_failure(log: usize, is_superseded: bool) -> PeerFailure {
    let peer = format!("log-1@node-{log}").parse().unwrap();
    PeerFailure { peer, detail: "failed by the test".to_owned(), is_superseded }
}
