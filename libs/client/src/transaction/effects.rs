//! Refuses a transaction whose atomic operations would not take effect, by a [`DryRun`] on the stored values.

use std::collections::{BTreeMap, BTreeSet};

use plinth_api::Problem;
use plinth_api::commit_proxy::StampPlace;
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_types::{AtomicOp, Key, KeyRange, Mutation, Version};

use super::Transaction;
use super::dry_run::{Content, DryRun, KNOWN_BYTES, checked_key};
use crate::attempts::Deadline;
use crate::commits::Commit;
use crate::error::ClientError;

impl Transaction {
    /// Checks that `further` mutations would take effect after those that the transaction has. Nothing is written, and
    /// nothing conflicts. The commit makes the same check, but a refusal there ends the transaction.
    ///
    /// # Errors
    /// [`ClientError::Refused`], whose fact `field` is `mutations[INDEX]`. Otherwise as [`Transaction::get`].
    pub async fn check_effects(&self, further: &[Mutation]) -> Result<(), ClientError> {
        let keys: BTreeSet<&Key> = further.iter().filter_map(checked_key).collect();
        if keys.is_empty() {
            return Ok(());
        }
        let version = self.read_version().await?;
        let mut dry_run = self.begin_dry_run(keys, version, self.deadline).await?;

        self.state(|state| apply_all(&mut dry_run, &state.mutations, &state.stamps))
            .map_err(ClientError::Refused)?;
        for (index, mutation) in further.iter().enumerate() {
            dry_run.apply(mutation).map_err(|mut problem| {
                let field = format!("mutations[{index}]");
                problem.detail = format!("{field}: {}", problem.detail);
                ClientError::Refused(Box::new(problem.with("field", field)))
            })?;
        }
        Ok(())
    }

    /// Checks that all of a commit's mutations will take effect, and adds the read conflicts on which that depends.
    pub(super) async fn ensure_effects(
        &self,
        commit: &mut Commit,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        let keys: BTreeSet<&Key> = commit.mutations.iter().filter_map(checked_key).collect();
        let (known_version, is_cached) = self.state(|state| (state.read_version, state.is_cached));
        let version = match known_version {
            Some(version) => version,
            None => self.database.versions().latest(deadline).await?,
        };

        // A cached version may be outdated. A refusal is then tried again at the latest, and a success must be proved.
        let unproved: Vec<Key> = keys.iter().filter(|_| is_cached).copied().cloned().collect();
        let mut dry_run = self.begin_dry_run(keys, version, deadline).await?;
        let substitutes = match apply_all(&mut dry_run, &commit.mutations, &commit.stamps) {
            Ok(substitutes) => substitutes,
            Err(_) if is_cached => return Err(ClientError::Conflict),
            Err(problem) => return Err(ClientError::Refused(problem)),
        };
        for (index, substitute) in substitutes {
            if let Mutation::Atomic { op, .. } = &mut commit.mutations[index] {
                *op = substitute;
            }
        }

        let mut conflicts = dry_run.into_conflicts();
        conflicts.extend(unproved);
        if !conflicts.is_empty() {
            commit.reads.extend(conflicts.iter().map(KeyRange::single));
            commit.read_version = Some(version);
        }
        Ok(())
    }

    /// Reads those of the keys that no earlier dry run has read.
    async fn begin_dry_run(
        &self,
        keys: BTreeSet<&Key>,
        version: Version,
        deadline: Deadline,
    ) -> Result<DryRun, ClientError> {
        let (mut contents, mut unread) = (BTreeMap::new(), Vec::new());
        self.state(|state| {
            for key in keys {
                match state.stored.get(key) {
                    Some(content) => drop(contents.insert(key.clone(), content.clone())),
                    None => unread.push(key.clone()),
                }
            }
        });

        for batch in unread.chunks(READ_BATCH_KEYS) {
            let rows =
                self.database.reads().keys.rows(version, batch, KNOWN_BYTES, deadline).await?;
            let read = batch.iter().cloned().zip(rows.into_iter().map(Content::of_row));
            self.state(|state| {
                for (key, content) in read {
                    state.stored.insert(key.clone(), content.clone());
                    contents.insert(key, content);
                }
            });
        }

        // The level only rises, so the commit has at least this one.
        let topology = self.database.topology();
        let level = topology.map_or(0, |topology| topology.live.recorded.config.format_level);
        Ok(DryRun::new(contents, level))
    }
}

/// Applies a transaction's mutations, except those whose key is still a placeholder for the versionstamp. Returns the
/// operations to substitute, by the index of their mutation.
fn apply_all(
    dry_run: &mut DryRun,
    mutations: &[Mutation],
    stamps: &[StampPlace],
) -> Result<Vec<(usize, AtomicOp)>, Box<Problem>> {
    let in_keys = stamps.iter().filter(|stamp| stamp.part.is_key());
    let placeholders: BTreeSet<usize> = in_keys.map(|stamp| stamp.mutation as usize).collect();

    let mut substitutes = Vec::new();
    for (index, mutation) in mutations.iter().enumerate() {
        if !placeholders.contains(&index)
            && let Some(op) = dry_run.apply(mutation)?
        {
            substitutes.push((index, op));
        }
    }
    Ok(substitutes)
}
