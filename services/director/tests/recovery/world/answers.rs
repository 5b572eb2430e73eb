//! What each neighbour answers.

use std::collections::BTreeSet;

use http::Method;
use plinth_api::common::Info;
use plinth_api::coordinator::{
    Bootstrap, CoordinatedState, Nodes, ReadyRequest, RecordRequest, Status as CoordinatorStatus,
};
use plinth_api::log::{KeepRequest, LockAnswer, LockRequest, TagExtent};
use plinth_api::storage::{KeyValue, ShardConfig, Status as StorageStatus, TagStatus};
use plinth_api::{ErrorCode, commit_proxy, log, resolver, sequencer, storage};
use plinth_system_config::keys;
use plinth_types::{
    ClusterId, ConfigVersion, Epoch, GroupId, Mutation, ServiceKind, ServiceRef, Tag, Version,
};

use super::{Answer, NODES, World, json, problem, read};

impl World {
    pub(super) fn answer(
        &mut self,
        who: &ServiceRef,
        method: &Method,
        path: &str,
        body: &[u8],
    ) -> Answer {
        // The test may have killed the process while this request was being read.
        if !self.processes.contains_key(who) {
            return problem(ErrorCode::PeerUnavailable, "the process has been killed");
        }
        match (who.kind(), method.as_str(), path) {
            (_, "GET", "/v1/info") => Ok(json(&Info {
                service: who.clone(),
                node: who.node.clone(),
                pid: self.processes[who].pid.clone(),
                epoch: self.epochs[who],
                version: None,
                release: String::new(),
                uptime_ms: 1,
                disk: None,
            })),
            (ServiceKind::Coordinator, ..) => self.coordinator(who, method, path, body),
            (ServiceKind::Log, ..) => self.log(who, method, path, body),
            (ServiceKind::Storage, ..) => self.storage(who, method, path, body),
            (ServiceKind::Sequencer, "PUT", "/v1/assignment") => {
                let told: sequencer::Assignment = read(body);
                self.first_version = told.first_version;
                self.take_up(who, told.epoch)
            }
            (ServiceKind::Resolver, "PUT", "/v1/assignment") => {
                self.take_up(who, read::<resolver::Assignment>(body).epoch)
            }
            (ServiceKind::CommitProxy, "PUT", "/v1/assignment") => {
                self.take_up(who, read::<commit_proxy::Assignment>(body).epoch)
            }
            (ServiceKind::CommitProxy, "PUT", "/v1/opening") => nothing(),
            (ServiceKind::CommitProxy, "POST", "/v1/commits") => match self.refuse_commit {
                Some(code) => problem(code, "log-1@node-2 did not answer"),
                None => self.commit(&read(body)),
            },
            (ServiceKind::CommitProxy, "GET", "/v1/status") => Ok(json(&commit_proxy::Status {
                epoch: self.epochs[who],
                open: false,
                committed: Version::ZERO,
                transactions: 0,
                begun: 0,
                per_second: None,
            })),
            (ServiceKind::Sequencer, "GET", "/v1/status") => Ok(json(&sequencer::Status {
                epoch: self.epochs[who],
                handed_out: Version::ZERO,
                committed: Version::ZERO,
            })),
            (ServiceKind::Resolver, "GET", "/v1/status") => Ok(json(&resolver::Status {
                epoch: self.epochs[who],
                version: Version::ZERO,
                boundaries: 0,
            })),
            _ => problem(ErrorCode::NotFound, format!("{who} {method} {path}")),
        }
    }

    fn take_up(&mut self, who: &ServiceRef, epoch: Epoch) -> Answer {
        self.epochs.insert(who.clone(), epoch);
        nothing()
    }

    fn coordinator(
        &mut self,
        who: &ServiceRef,
        method: &Method,
        path: &str,
        body: &[u8],
    ) -> Answer {
        match (method.as_str(), path) {
            ("GET", "/v1/nodes") => {
                let reporting = NODES.into_iter().filter(|node| self.unreported != Some(*node));
                let nodes = reporting.map(|node| self.report(node)).collect();
                Ok(json(&Nodes { nodes, ordered: vec![] }))
            }
            ("GET", "/v1/holding") => Ok(json(&CoordinatedState {
                cluster: ClusterId(7),
                group: GroupId(8),
                coordinators: self.members(),
                next_coordinators: vec![],
                appointed: self.appointed.clone(),
                recorded: self.recorded.clone(),
                ready: self.ready.clone(),
                version_floor: Version::ZERO,
                loss_floor: None,
                unstored_events: vec![],
            })),
            ("PUT", "/v1/holding") => {
                let request: RecordRequest = read(body);
                let held = self.recorded.as_ref().map(|held| held.config.config_version);
                if self.refuse_record || request.expected != held {
                    return problem(ErrorCode::Superseded, "not the latest appointment");
                }
                self.recorded = Some(request.recorded);
                nothing()
            }
            ("PUT", "/v1/ready") => {
                let request: ReadyRequest = read(body);
                assert_eq!(Some(request.epoch), self.recorded.as_ref().map(|r| r.config.epoch));
                self.ready = self.recorded.clone();
                nothing()
            }
            ("PUT", "/v1/farewell") => {
                self.epoch_ends.push(read(body));
                nothing()
            }
            ("GET", "/v1/status") => Ok(json(&CoordinatorStatus {
                service: who.clone(),
                cluster: ClusterId(7),
                group: Some(GroupId(8)),
                leader: Some(who.clone()),
                is_leader: true,
                term: 1,
                members: vec![],
                epoch: self.shown_epoch,
                director: None,
                ready_epoch: Epoch::ZERO,
                phase: "standby".to_owned(),
                ready: false,
                config_version: ConfigVersion::default(),
                problem: None,
                blocker: None,
                suspects: None,
                warnings: Vec::new(),
                bootstrap: Bootstrap {
                    source: "default".to_owned(),
                    storage: None,
                    epoch: Epoch::ZERO,
                    config_version: ConfigVersion::default(),
                    rejected: vec![],
                    waiting_for: None,
                    blocker: None,
                },
            })),
            _ => problem(ErrorCode::NotFound, path),
        }
    }

    fn log(&mut self, who: &ServiceRef, method: &Method, path: &str, body: &[u8]) -> Answer {
        let store = self.stores[who];
        let log = self.logs.entry(who.clone()).or_default();
        match (method.as_str(), path) {
            _ if log.damaged => problem(ErrorCode::Damaged, path),
            ("POST", "/v1/locks") if log.disk_full => problem(ErrorCode::DiskFull, path),
            ("POST", "/v1/locks") => {
                log.locked = read::<LockRequest>(body).epoch;
                Ok(json(&LockAnswer {
                    store,
                    end: log.end,
                    known_committed: log.known_committed,
                    generation: log.generation,
                    tags: log
                        .tags
                        .iter()
                        .map(|tag| TagExtent { tag: *tag, popped: Version::ZERO, bytes: 0 })
                        .collect(),
                    config: log.config.clone().filter(|_| !log.config_damaged),
                    config_damaged: log.config_damaged,
                    torn_end: log.torn_end,
                    restarted: false,
                }))
            }
            ("PUT", "/v1/assignment") if log.nearly_full => problem(ErrorCode::DiskFull, path),
            ("PUT", "/v1/assignment") => {
                let told: log::Assignment = read(body);
                assert_eq!(log.locked, told.epoch, "{who} is assigned without a lock");
                log.end = told.generation.recovery_version;
                log.generation = Some(told.generation);
                log.tags = told.tags.iter().map(|tag| tag.tag).collect();
                log.copied = told.copy.iter().flat_map(|copy| copy.tags.clone()).collect();
                self.take_up(who, told.epoch)
            }
            ("PUT", "/v1/system_config") => {
                log.config = Some(read::<KeepRequest>(body).recorded);
                log.config_damaged = false;
                nothing()
            }
            ("GET", "/v1/status") => Ok(json(&log::Status {
                store,
                locked: log.locked,
                open: true,
                end: log.end,
                known_committed: log.known_committed,
                generations: vec![],
                tags: vec![],
                queue_bytes: 0,
                queue_limit_bytes: 0,
                disk_full: log.disk_full,
                syncs: log::SyncTimes::default(),
                backlogs: vec![],
                config: None,
            })),
            _ => problem(ErrorCode::NotFound, path),
        }
    }

    fn storage(&mut self, who: &ServiceRef, method: &Method, path: &str, body: &[u8]) -> Answer {
        let store = self.found.get(who).copied().unwrap_or_else(|| self.store(who));
        let epoch = self.epochs[who];
        let recorded = self.recorded.as_ref().map(|it| it.config.config_version);
        let is_writing = recorded.is_some() && recorded == self.flushes_wait_at;
        match (method.as_str(), path) {
            ("PUT", "/v1/assignment") => self.take_up(who, read::<storage::Assignment>(body).epoch),
            ("PUT", "/v1/system_config") => nothing(),
            ("GET", "/v1/shard_config") if is_writing => problem(ErrorCode::FutureVersion, path),
            ("GET", "/v1/shard_config") => {
                let range = keys::shards();
                let shards = self.system.iter().filter(|(key, _)| range.contains(key.as_bytes()));
                let shards =
                    shards.map(|(key, value)| KeyValue { key: key.clone(), value: value.clone() });
                let config = self.system.get(keys::CONFIG).cloned();
                Ok(json(&ShardConfig {
                    store,
                    version: self.committed,
                    epoch,
                    config: config.filter(|_| !self.forget_commits),
                    shards: shards.collect(),
                }))
            }
            ("GET", "/v1/status") => {
                let tag = TagStatus {
                    history: Version::ZERO,
                    is_copying_history: false,
                    is_idle: false,
                    flushed: Version::ZERO,
                    tag: Tag(0),
                    version: self.committed,
                    durable: self.committed,
                    durable_epoch: epoch,
                    oldest: Version::ZERO,
                    known_committed: self.committed,
                    copying: None,
                };
                Ok(json(&StorageStatus {
                    store,
                    epoch,
                    tags: vec![tag],
                    queue_bytes: 0,
                    lacks: BTreeSet::new(),
                    config_version: Some(plinth_types::ConfigVersion(u64::MAX)),
                    released: BTreeSet::new(),
                    is_full: self.storages_are_full,
                    format_level: None,
                    epoch_start: None,
                    held_version: None,
                }))
            }
            _ => problem(ErrorCode::NotFound, path),
        }
    }

    fn commit(&mut self, request: &commit_proxy::CommitRequest) -> Answer {
        assert!(request.system, "nobody else commits");
        for mutation in &request.mutations {
            match mutation {
                Mutation::Set { key, value } => {
                    self.system.insert(key.clone(), value.clone());
                }
                Mutation::Clear { key } => {
                    self.system.remove(key);
                }
                Mutation::ClearRange(range) => {
                    self.system.retain(|key, _| !range.contains(key.as_bytes()));
                }
                _ => {
                    unreachable!("rows are set and cleared, nothing else")
                }
            }
        }
        self.committed = self.first_version;
        for log in self.logs.values_mut() {
            log.end = self.first_version;
        }
        Ok(json(&commit_proxy::Committed { version: self.first_version, index: 0 }))
    }
}

fn nothing() -> Answer {
    Ok(json(&plinth_api::Nothing {}))
}
