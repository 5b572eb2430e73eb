//! Reads and writes the records of idempotency ids within a transaction.

use plinth_api::commit_proxy::StampPart;
use plinth_expiry::outcomes::id_of_expiry;
use plinth_types::{KeyRange, LARGE_VALUE_LIMIT, Mutation, Value, Versionstamp};

use super::{Transaction, limit};
use crate::error::ClientError;
use crate::faults;
use crate::transaction::idempotency::{IdempotencyId, Outcome, OutcomeRecord, expiry_of};

impl Transaction {
    /// Returns the versionstamp and outcome of the transaction that was committed with `id`, if any.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn outcome(
        &self,
        id: &IdempotencyId,
    ) -> Result<Option<(Versionstamp, Outcome)>, ClientError> {
        let [record] = self.outcome_records([id]).await?;
        Ok(record.map(|record| (record.versionstamp, record.outcome)))
    }

    /// Reads the records of several ids concurrently. The transaction conflicts with any commit that writes one.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn outcome_records<const N: usize>(
        &self,
        ids: [&IdempotencyId; N],
    ) -> Result<[Option<OutcomeRecord>; N], ClientError> {
        let keys = ids.map(IdempotencyId::key);
        let version = self.read_version().await?;
        let reader = &self.database.reads().keys;
        let reads = keys.each_ref().map(|key| reader.value(version, key, self.deadline));
        let values = futures::future::try_join_all(reads).await?;
        let conflicts = faults::on_id_reads(&self.database.env().runtime, &keys);
        self.state(|state| {
            state.has_read(conflicts.iter().map(KeyRange::single))?;
            state.has_looked_up = true;
            let rows = ids.iter().zip(&values);
            state.expiries.extend(rows.filter_map(|(id, value)| expiry_of(id, value.as_ref()?)));
            Ok::<_, ClientError>(())
        })?;
        Ok(std::array::from_fn(|index| OutcomeRecord::from_value(values.get(index)?.as_ref()?)))
    }

    /// Returns true once the outcome of earlier attempts with the transaction's idempotency id is known.
    pub(crate) fn has_looked_up(&self) -> bool {
        self.state(|state| state.has_looked_up)
    }

    /// Records an outcome under `id` when the transaction commits. Call [`Transaction::outcome`] first, because this
    /// replaces any existing record.
    ///
    /// # Errors
    /// [`ClientError::Limit`] if the outcome is too large to store.
    pub fn set_outcome(&self, id: &IdempotencyId, outcome: &Outcome) -> Result<(), ClientError> {
        let now = self.database.env().runtime.unix_ms();
        let value = outcome.to_value(now).map_err(|_| ClientError::Ended)?;
        limit("what the idempotency id stands for", value.0.len(), LARGE_VALUE_LIMIT)?;
        self.state(|state| {
            let place = state.stamp_place(StampPart::Value, value.as_bytes(), 0)?;
            state.stamps.push(place);
            state.is_marked = true;
            state.mutations.push(Mutation::Set { key: id.key(), value });
            // The expiry of a replaced record would remove the new one early.
            let replaced =
                state.expiries.extract_if(.., |expiry| id_of_expiry(expiry) == Some(id.key()));
            state.mutations.extend(replaced.map(|key| Mutation::Clear { key }));
            state
                .mutations
                .push(Mutation::Set { key: id.expiry_key(now), value: Value::default() });
            Ok(())
        })
    }
}
