//! Repairs a damaged record of a [value file](crate::format::value_files) with the row of another replica.
//!
//! The record is written again where it was. Its bytes follow from the key and the row, so they are
//! the same as before the damage. The stub, the window and the history thus all see the repair, and
//! no row is written that could undo a commit. An interrupted repair leaves the record damaged.
//!
//! The replica check names the key and the other members. Only records that something refers to are
//! ever read, so damage in garbage needs no repair.
//!
//! | damage | repaired |
//! |---|---|
//! | a wrong checksum, or a file that ends early | if a member still has the same row |
//! | a missing file, an I/O error, or damage in the engine | no; the director rebuilds the replica |

use std::collections::VecDeque;
use std::sync::Arc;

use plinth_api::Target;
use plinth_api::check::{REPAIRED_VALUES, RepairRequest, RepairResponse};
use plinth_api::storage::{READ_RANGE_ROWS, RangeContent, RangeRead, RangeRowsRequest};
use plinth_service::Reply;
use plinth_store::{Batch, Durability, Reader, StoreError};
use plinth_types::{Key, KeyRange, Row, Version};

use crate::faults;
use crate::format::row;
use crate::format::tables::HEADERS;
use crate::format::value_files::{Place, Reference};
use crate::refusal::Refusal;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;

pub(crate) struct Repairer {
    env: Arc<Env>,
    repairs: InFlight<Box<FinishedRepair>>,
    /// The errors that the latest repairs have ended. Each names its record.
    repaired: VecDeque<StoreError>,
}

/// A repair that has finished.
pub(crate) struct FinishedRepair {
    /// The error that the record had caused, if one was repaired.
    result: Result<Option<StoreError>, StoreError>,
    reply: Reply<RepairResponse>,
}

/// A record that fails its read.
struct DamagedRecord {
    reference: Reference,
    place: Place,
    error: StoreError,
}

impl Repairer {
    pub(crate) fn new(env: Arc<Env>) -> Repairer {
        Repairer { env, repairs: InFlight::new(), repaired: VecDeque::new() }
    }

    /// Returns true if an error is about a record that has been repaired. A census keeps reporting
    /// such an error until the next one replaces it.
    pub(crate) fn has_repaired(&self, error: &StoreError) -> bool {
        self.repaired.contains(error)
    }

    /// Begins to repair one of a key's values: the current one, or the one in the history at which
    /// the scrub has stopped.
    pub(crate) fn start(
        &mut self,
        shards: &Shards,
        scrubbed: Option<&Reference>,
        request: RepairRequest,
        reply: Reply<RepairResponse>,
    ) {
        let committed = match self.admit(shards, &request) {
            Ok(committed) => committed,
            Err(refusal) => return refuse(reply, refusal),
        };
        let scrubbed = scrubbed.filter(|reference| reference.key == request.key).cloned();

        let env = Arc::clone(&self.env);
        self.repairs.push(async move {
            let result = repair(&env, &request, scrubbed, committed).await;
            Box::new(FinishedRepair { result, reply })
        });
    }

    /// Returns the newest version of the key's shard that is known to be committed, or `None` if
    /// the key has changed since the flush.
    fn admit(&self, shards: &Shards, request: &RepairRequest) -> Result<Option<Version>, Refusal> {
        if request.store != self.env.id {
            return Err(Refusal::OtherStore { asked: request.store, here: self.env.id });
        }
        shards.orders().serves(request.epoch)?;
        let stream = shards.serving(&request.key)?;
        let (durable, committed) = (stream.durable().version, stream.committed());

        // A restore can write another value with the stored row's version, fields and length.
        let unflushed = stream.window().changes(durable, committed, usize::MAX);
        Ok((!unflushed.touches(&KeyRange::single(&request.key))).then_some(committed))
    }

    pub(crate) async fn finished(&mut self) -> Box<FinishedRepair> {
        self.repairs.next().await
    }

    pub(crate) fn finish(&mut self, repair: FinishedRepair) {
        let FinishedRepair { result, reply } = repair;
        let damage = match result {
            Ok(damage) => damage,
            Err(error) => return refuse(reply, error.into()),
        };

        let is_repaired = damage.is_some();
        if let Some(error) = damage {
            tracing::warn!(%error, "a damaged value was repaired from another replica");
            self.env.mark("storage.repairs_value");
            if self.repaired.len() >= REPAIRED_VALUES as usize {
                self.repaired.pop_front();
            }
            self.repaired.push_back(error);
        }
        respond(reply, Ok(RepairResponse { is_repaired }));
    }
}

/// Repairs at most one record, and returns the error that it had caused.
async fn repair(
    env: &Env,
    request: &RepairRequest,
    scrubbed: Option<Reference>,
    committed: Option<Version>,
) -> Result<Option<StoreError>, StoreError> {
    let key = request.key.clone();
    let damaged = env.read_archive(move |store| find_damage(store, key, scrubbed)).await?;

    for record in faults::on_damaged_records(env.runtime(), damaged) {
        let Some(row) = fetch(env, request, &record.reference, committed).await else { continue };
        if !env.store.rows().data_files().contains_key(&record.place.file()) {
            continue;
        }

        let mut batch = Batch::new();
        record.place.rewrite(&mut batch, request.key.as_bytes(), &row);
        env.store.rows().write(batch, Durability::Synced).await?;

        // If the file was removed meanwhile, the write has created it again, for a census to find.
        env.store.files().note_write();

        let DamagedRecord { reference: Reference { key, stub, .. }, place, error } = record;
        env.read_archive(move |store| place.read(store, key.as_bytes(), &stub)).await?;
        return Ok(Some(error));
    }
    Ok(None)
}

/// Returns the corrupt records among the scrubbed one and the key's current one. Blocks.
fn find_damage(
    store: &dyn Reader,
    key: Key,
    scrubbed: Option<Reference>,
) -> Result<Vec<DamagedRecord>, StoreError> {
    let stub = store.get(HEADERS, key.as_bytes())?.map(row::decode).transpose()?;
    let current = stub.map(|stub| Reference { key, stub, past_version: None });

    let mut damaged = Vec::new();
    for reference in scrubbed.into_iter().chain(current) {
        let Some(place) = Place::of(&reference.stub) else { continue };
        let read = place.read(store, reference.key.as_bytes(), &reference.stub);
        if let Err(error @ StoreError::Corrupt { .. }) = read {
            damaged.push(DamagedRecord { reference, place, error });
        }
    }
    Ok(damaged)
}

/// Returns the whole row that a reference stands for, from the first source that has it.
async fn fetch(
    env: &Env,
    request: &RepairRequest,
    reference: &Reference,
    committed: Option<Version>,
) -> Option<Row> {
    let read = RangeRowsRequest {
        epoch: request.epoch,
        version: reference.past_version.or(committed)?,
        read: RangeRead { range: KeyRange::single(&reference.key), limit: 1, reverse: false },
        limit_bytes: u32::MAX,
        content: RangeContent::Rows { value_limit: u32::MAX },
        is_past: reference.past_version.is_some(),
    };
    let peers = env.context.peers();
    let time_limit = env.limits.read_wait + env.limits.peer_timeout;

    for source in &request.sources {
        let target = Target::from(&source.pid);
        match peers.call(&target, &READ_RANGE_ROWS, &read, Some(request.epoch), time_limit).await {
            Ok(mut response) => {
                // The key may have been written since the stub was.
                if let Some(found) = response.rows.pop()
                    && reference.stands_for(&found.row)
                {
                    return Some(found.row);
                }
            }
            Err(error) => tracing::info!(source = %source.service, %error, "cannot fetch a value"),
        }
    }
    None
}
