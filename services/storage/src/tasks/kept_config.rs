//! The copy of the cluster's configuration that every storage keeps for recoveries. It never goes back to an older one.

use std::sync::Arc;

use bytes::Bytes;
use plinth_api::Nothing;
use plinth_api::log::{KeepRequest, Kept};
use plinth_service::{Exit, Reply};
use plinth_store::{Batch, Durability, Store as _, StoreError};
use plinth_system_config::{EpochStart, Recorded, encode_stored};

use crate::format::records::{self, Found};
use crate::refusal::Refusal;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::{Env, disk_failed};
use crate::support::shards::Shards;

pub(crate) struct KeptConfig {
    env: Arc<Env>,
    durable: Option<Recorded>,
    /// The newest configuration that is durable or being written. Requests are compared with this one.
    newest: Option<Recorded>,
    /// The reason why the configuration on disk cannot be trusted, until another one replaces it.
    damage: Option<String>,
    /// The format level that was on disk at startup.
    initial_level: Option<u32>,
    /// The start of an epoch that was on disk at startup.
    initial_start: Option<EpochStart>,
    writes: InFlight<ConfigWrite>,
}

/// A write of the configuration that has finished.
pub(crate) struct ConfigWrite(Box<Recorded>, Reply<Nothing>, Result<(), StoreError>);

impl KeptConfig {
    pub(crate) fn restore(env: Arc<Env>, found: &Found) -> KeptConfig {
        // A store that has lost writes may hold an older configuration than it has confirmed.
        let damage = found.kept.as_ref().err().or(found.lost.as_ref()).cloned();
        env.meters.show_damage(damage.is_some());
        let (durable, initial_level) = (found.kept.clone().unwrap_or_default(), found.format_level);
        let newest = durable.clone();
        KeptConfig {
            env,
            durable,
            newest,
            damage,
            initial_level,
            initial_start: found.epoch_start,
            writes: InFlight::new(),
        }
    }

    pub(crate) fn durable(&self) -> Option<&Recorded> {
        self.durable.as_ref()
    }

    pub(crate) fn format_level(&self) -> Option<u32> {
        self.durable().map(|it| it.config.format_level).or(self.initial_level)
    }

    pub(crate) fn epoch_start(&self) -> Option<EpochStart> {
        self.durable().and_then(|it| it.config.versions.epoch_start).or(self.initial_start)
    }

    pub(crate) fn read(&self) -> Result<Kept, Refusal> {
        match &self.damage {
            Some(damage) => Err(Refusal::DamagedConfig(damage.clone())),
            None => Ok(Kept { recorded: self.durable.clone() }),
        }
    }

    /// Begins to write a configuration. The response follows once it is durable.
    pub(crate) fn keep(
        &mut self,
        shards: &mut Shards,
        request: KeepRequest,
        reply: Reply<Nothing>,
    ) {
        let batch = match self.prepare(shards, &request) {
            Ok(batch) => batch,
            Err(refusal) => return refuse(reply, refusal),
        };
        shards.observe_epoch(request.epoch);
        self.newest = Some(request.recorded.clone());
        let write = self.env.store.write(batch, Durability::Synced);
        self.writes.push(async { ConfigWrite(Box::new(request.recorded), reply, write.await) });
    }

    fn prepare(&self, shards: &Shards, request: &KeepRequest) -> Result<Batch, Refusal> {
        let KeepRequest { epoch, director, recorded } = request;
        shards.orders().check_director(*epoch, *director)?;
        if let Some(newest) = &self.newest
            && (newest.stamp() >= recorded.stamp() && newest != recorded)
        {
            let (kept, asked) = (newest.stamp().to_string(), recorded.stamp().to_string());
            return Err(Refusal::OlderConfig { kept, asked });
        }
        let mut batch = Batch::new();
        batch.put(records::META, records::CONFIG, encode_stored(recorded)?);
        records::put_level(&mut batch, recorded.config.format_level);
        if let Some(start) = recorded.config.versions.epoch_start {
            records::put_epoch_start(&mut batch, start);
        }
        // The director sends a configuration after each assignment, so this write also records which tags the storage
        // holds and which it has left. A tag without mutations has no flush that could do so.
        for stream in shards.streams() {
            if stream.is_released() {
                batch.put(records::META, records::released_key(stream.tag()), Bytes::new());
            } else if stream.generation().is_some()
                && stream.copy().is_none()
                && !stream.is_retired()
            {
                batch.put(records::META, records::assigned_key(stream.tag()), Bytes::new());
                // A manual recovery can make a storage a member again without a new copy.
                batch.delete(records::META, records::released_key(stream.tag()));
            }
        }
        Ok(batch)
    }

    pub(crate) async fn written(&mut self) -> ConfigWrite {
        self.writes.next().await
    }

    /// Responds to the director. Writes reach the disk in order, but may be reported here in any order.
    pub(crate) fn finish(&mut self, write: ConfigWrite) -> Result<(), Exit> {
        let ConfigWrite(recorded, reply, result) = write;
        let stamp = |config: &Option<Recorded>| config.as_ref().map(Recorded::stamp);
        let written = Some(recorded.stamp());
        let mut outcome = Ok(());
        match &result {
            Ok(()) => {
                // An earlier write that failed may have reset `newest`.
                if stamp(&self.newest) <= written {
                    self.newest = Some((*recorded).clone());
                }
                if stamp(&self.durable) <= written {
                    self.durable = Some(*recorded);
                }
                self.damage = None;
                self.env.meters.show_damage(false);
            }
            // If a later write is in flight, it may still reach the disk.
            Err(StoreError::Full { .. }) if stamp(&self.newest) != written => {}
            Err(StoreError::Full { .. }) => self.newest.clone_from(&self.durable),
            Err(error) => outcome = Err(disk_failed(error)),
        }
        debug_assert!(stamp(&self.durable) <= stamp(&self.newest));
        respond(reply, result.map(|()| Nothing {}).map_err(Refusal::Store));
        outcome
    }
}
