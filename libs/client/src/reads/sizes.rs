//! How much ranges have, counted by the storages.

use std::time::Duration;

use plinth_api::Target;
use plinth_api::storage::{SIZE, SizeRequest};
use plinth_types::{KeyRange, Version};

use crate::attempts::{Attempts, Deadline};
use crate::database::Database;
use crate::error::ClientError;
use crate::replicas::{PEER, Preference, ReadSize, no_storage};

/// How much the first part of a range has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SizedPart {
    /// Keys with a value.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// What is not counted yet; none where that was all.
    pub rest: Option<KeyRange>,
}

impl Database {
    /// Counts a range from its beginning on, as far as a storage does that at a time. Parts have different versions.
    ///
    /// # Errors
    /// No storage has answered in time.
    pub async fn size_from(
        &self,
        range: &KeyRange,
        within: Duration,
    ) -> Result<SizedPart, ClientError> {
        let mut attempts = Attempts::new(&self.shared.followed, Deadline::after(within));
        loop {
            let (topology, left) = attempts.next().await?;
            let Some((part, tag)) = topology.live.recorded.shards.within(range).next() else {
                let key = range.from.clone();
                return Err(ClientError::NoStorage { key, version: Version::ZERO });
            };
            let epoch = topology.epoch();
            let request = SizeRequest { epoch, range: part.clone() };
            let (peers, limit) = (&self.shared.peers, left.min(PEER));
            let ask = async |storage: Target| {
                peers.call(&storage, &SIZE, &request, Some(epoch), limit).await
            };

            let replicas = &self.shared.replicas;
            match replicas.race(&topology, tag, Preference::Fastest, ReadSize::Large, ask).await {
                Ok(size) => {
                    let from = size.next.or(part.to);
                    let rest = from.map(|from| KeyRange { from, to: range.to.clone() });
                    let rest = rest.filter(|rest| !rest.is_empty());
                    return Ok(SizedPart { keys: size.keys, bytes: size.bytes, rest });
                }
                Err(errors) => {
                    attempts
                        .failed(errors.last().map_or_else(|| no_storage(tag), ToString::to_string));
                }
            }
        }
    }
}
