//! Reads the configuration in the system shard as it is on disk, for recoveries.
//!
//! The rows must belong to the version that is reported with them, so no query is answered while that shard is being
//! written, not even one whose deadline has passed.

use std::sync::Arc;

use plinth_api::storage::{ShardConfig, ShardConfigQuery};
use plinth_service::Reply;
use plinth_types::{Tag, Version};
use tokio::time::Instant;

use crate::format::records::{self, Position};
use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;
use crate::support::waiters::{Waiters, deadline_after};

pub(crate) struct ShardConfigReader {
    env: Arc<Env>,
    /// Queries by the version that must be durable.
    waiters: Waiters<Version, Reply<ShardConfig>>,
    /// Describes the writes that the store has lost, until an epoch's system transaction is durable again. Before that,
    /// the rows may be older than those that this storage has confirmed.
    lost: Option<String>,
}

impl ShardConfigReader {
    pub(crate) fn new(env: Arc<Env>, lost: Option<String>) -> ShardConfigReader {
        ShardConfigReader { env, waiters: Waiters::new(), lost }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.len() > 0
    }

    pub(crate) fn deadline(&self, shards: &Shards) -> Option<Instant> {
        self.waiters.deadline().filter(|_| !is_writing(shards))
    }

    pub(crate) fn on_timer(&mut self, shards: &Shards, now: Instant) {
        if !is_writing(shards) {
            self.waiters
                .take_expired(now)
                .into_iter()
                .for_each(|it| respond(it, self.read(shards)));
        }
    }

    pub(crate) fn query(
        &mut self,
        shards: &Shards,
        query: ShardConfigQuery,
        reply: Reply<ShardConfig>,
    ) {
        let durable = shards.stream(Tag::SYSTEM).map_or(Version::ZERO, |it| it.durable().version);
        let asked = query.version.unwrap_or(Version::ZERO);
        if !is_writing(shards) && (asked <= durable || query.wait_ms == 0) {
            respond(reply, self.read(shards));
        } else if self.waiters.len() >= self.env.limits.waiting {
            refuse(reply, Refusal::Waiting(self.env.limits.waiting));
        } else {
            self.waiters.add(asked, deadline_after(query.wait_ms), reply);
        }
    }

    /// Answers the queries that waited for a flush of the system shard. Must be called before its next flush begins.
    pub(crate) fn on_flushed(&mut self, shards: &Shards) {
        let Some(system) = shards.stream(Tag::SYSTEM) else { return };
        let durable = system.durable().version;
        if system.generation().is_some_and(|it| durable >= it.first_version) {
            self.lost = None;
        }
        self.waiters.take(..=durable).into_iter().for_each(|it| respond(it, self.read(shards)));
    }

    fn read(&self, shards: &Shards) -> Result<ShardConfig, Refusal> {
        debug_assert!(!is_writing(shards), "the rows may not belong to the durable version");
        if let Some(lost) = &self.lost {
            return Err(Refusal::DamagedConfig(lost.clone()));
        }
        let (Position { epoch, version }, (config, shards)) = match shards.stream(Tag::SYSTEM) {
            // The rows of an incomplete copy are of several versions, so they are no configuration.
            Some(system) if system.copy().is_some() => Default::default(),
            system => {
                let durable = system.map(Stream::durable).unwrap_or_default();
                (durable, records::read_system_rows(&*self.env.store)?)
            }
        };
        Ok(ShardConfig { store: self.env.id, version, epoch, config, shards })
    }
}

fn is_writing(shards: &Shards) -> bool {
    shards.stream(Tag::SYSTEM).is_some_and(Stream::is_writing)
}
