//! Reads, watches, and questions for the configuration.

use std::time::Duration;

use plinth_api::storage::{ShardConfig, ShardConfigQuery, WatchAnswer, WatchRequest};
use plinth_service::{Failure, Reply};
use plinth_store::Reader;
use plinth_types::{Key, Tag, Version};
use tokio::time::Instant;

use super::disk_reads::Suspended;
use super::{Driver, LONGEST_WAIT, Watch};
use crate::prefetch::Prefetched;
use crate::reads::{self, Found, Query};
use crate::records::{self, Position};
use crate::refusal::Refusal;
use crate::stream::Stream;
use crate::tables;

impl Driver {
    /// Answers a read, or lets it wait until its deadline.
    pub(super) fn read(&mut self, mut request: Query, reply: Reply<Found>, deadline: Instant) {
        if self.context.runtime().fault("storage.read_too_early") {
            let applied = self.streams.values().map(Stream::version).max().unwrap_or_default();
            request.version = request.version.min(applied);
        }
        request.newest |= self.context.runtime().fault("storage.read_newest");
        self.try_read(request, reply, deadline, Prefetched::default());
    }

    pub(super) fn try_read(
        &mut self,
        request: Query,
        reply: Reply<Found>,
        deadline: Instant,
        prefetched: Prefetched,
    ) {
        let view = prefetched.over(&self.fetcher);
        let result = self.fence.serves(request.epoch).map_err(Refusal::from);
        let result = result.and_then(|()| reads::read(&self.streams, &view, &request, self.limits));
        let result = match view.into_miss() {
            None => result,
            Some(_) if reply.is_closed() => return,
            Some(mut miss) => {
                request.widen(&mut miss.1, &prefetched);
                let likely = request.keys.iter().filter_map(|key| {
                    let stream = reads::holder(&self.streams, key)?;
                    Some((tables::table(stream.tag()), stream.lookup_to_read(key)?))
                });
                let likely = likely.collect();
                return self.suspend(
                    Suspended::Read(request, reply, deadline),
                    prefetched,
                    miss,
                    likely,
                );
            }
        };
        let result = match result {
            // A new shard is about to begin, so the read waits as for a version that has not arrived.
            Err(Refusal::WrongShard(key)) if self.is_in_waiting_child(&key) => {
                Err(Refusal::Future { asked: request.version, at: Version::ZERO })
            }
            // A deliberate fault: a storage that has left a team reports its keys as absent.
            Err(Refusal::WrongShard(_))
                if request.ranges.is_empty()
                    && self.context.runtime().fault("storage.leaver_serves") =>
            {
                let rows = vec![None; request.keys.len()];
                Ok(Found { version: request.version, rows, ..Found::default() })
            }
            result => result,
        };
        let result = match result {
            Err(Refusal::Future { .. }) if Instant::now() < deadline => {
                let waiting = self.reads.len();
                if waiting < self.limits.waiting {
                    return self.reads.add(request.version, deadline, (request, reply));
                }
                Err(Refusal::Waiting(waiting))
            }
            result => result,
        };
        self.meters.count_read(result.is_ok());
        let _ = reply.send(result.map_err(Failure::from));
    }

    fn is_in_waiting_child(&self, key: &Key) -> bool {
        self.waiting_children.iter().flat_map(|it| &it.ranges).any(|it| it.contains(key.as_bytes()))
    }

    /// Answers a watch whose key has changed or whose deadline has passed, or lets it wait.
    pub(super) fn watch(&mut self, watch: Watch, deadline: Instant) {
        self.try_watch(watch, deadline, Prefetched::default());
    }

    pub(super) fn try_watch(
        &mut self,
        (request, reply): Watch,
        deadline: Instant,
        prefetched: Prefetched,
    ) {
        let view = prefetched.over(&self.fetcher);
        let now = self.watched(&request, &view);
        if let Some(miss) = view.into_miss() {
            let watch = Suspended::Watch((request, reply), deadline);
            return self.suspend(watch, prefetched, miss, Vec::new());
        }
        let has_expired = deadline <= Instant::now();
        match now {
            Err(Refusal::Future { at, .. }) if has_expired => {
                let _ = reply.send(Ok(WatchAnswer { changed: false, value: None, version: at }));
            }
            Err(Refusal::Future { .. }) => {
                if self.early_watches.len() >= self.limits.waiting {
                    let refusal = Refusal::Waiting(self.limits.waiting);
                    return drop(reply.send(Err(refusal.into())));
                }
                self.early_watches.add(request.from, deadline, (request, reply));
            }
            Ok(answer) if !answer.changed && !has_expired => {
                if self.watches.len() >= self.limits.watches {
                    let refusal = Refusal::Watches(self.limits.watches);
                    return drop(reply.send(Err(refusal.into())));
                }
                self.watches.add(request.key.clone(), deadline, (request, reply));
            }
            answer => drop(reply.send(answer.map_err(Failure::from))),
        }
    }

    /// What a watched key is like now, as far as that is known to be committed.
    fn watched(&self, request: &WatchRequest, store: &dyn Reader) -> Result<WatchAnswer, Refusal> {
        self.fence.serves(request.epoch)?;
        let key = &request.key;
        let stream =
            reads::holder(&self.streams, key).ok_or_else(|| Refusal::WrongShard(key.clone()))?;
        let version = match self.context.runtime().fault("storage.watch_uncommitted") {
            false => stream.committed(),
            true => stream.version(),
        };
        if version < request.from {
            return Err(Refusal::Future { asked: request.from, at: version });
        }
        stream.readable(version)?;
        let value = stream.get(key, version, store)?.map(|row| row.value);
        let changed = value != request.seen;
        Ok(WatchAnswer { changed, value: value.filter(|_| changed), version })
    }

    pub(super) fn shard_config(&mut self, query: ShardConfigQuery, reply: Reply<ShardConfig>) {
        let system = self.streams.get(&Tag::SYSTEM);
        let durable = system.map_or(Version::ZERO, |stream| stream.durable().version);
        let asked = query.version.unwrap_or(Version::ZERO);
        let wait = Duration::from_millis(query.wait_ms).min(LONGEST_WAIT);
        let deadline = Instant::now() + wait;
        let writing = system.is_some_and(Stream::is_writing);
        if !writing && (asked <= durable || wait.is_zero()) {
            let _ = reply.send(self.read_config());
        } else if self.configs.len() >= self.limits.waiting {
            let _ = reply.send(Err(Refusal::Waiting(self.limits.waiting).into()));
        } else {
            self.configs.add(asked, deadline, reply);
        }
    }

    /// No write of the system shard may be under way: rows and version must belong together.
    pub(super) fn read_config(&self) -> Result<ShardConfig, Failure> {
        if let Some(lost) = &self.lost {
            return Err(Refusal::DamagedConfig(lost.clone()).into());
        }
        let system = self.streams.get(&Tag::SYSTEM);
        if system.is_some_and(|system| system.copy().is_some()) {
            // Rows of several versions are no configuration.
            let Position { epoch, version } = Position::default();
            let (store, shards) = (self.id, Vec::new());
            return Ok(ShardConfig { store, version, epoch, config: None, shards });
        }
        let durable = system.map(Stream::durable).unwrap_or_default();
        let (config, shards) = records::read_system_rows(&*self.store).map_err(Refusal::Store)?;
        let Position { epoch, version } = durable;
        Ok(ShardConfig { store: self.id, version, epoch, config, shards })
    }
}
