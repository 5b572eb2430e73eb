//! Counters: signed numbers of eight bytes, little-endian.

use plinth_api::{ErrorCode, Problem};
use plinth_types::{AtomicOp, Key, Value};

use super::Transaction;
use crate::error::ClientError;

impl Transaction {
    /// Adds to a [counter](Value::to_counter), wrapping around on overflow. Additions do not conflict with each other,
    /// unless the numbers exceed 2^53.
    ///
    /// The commit reads the key without a conflict, and is refused if the value is no counter.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database, Key, Transaction};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let (from, to) = (Key::from("account/ada"), Key::from("account/bert"));
    /// let transfer = database.run(Duration::from_secs(5), async |transaction: Transaction| {
    ///     let is_covered = transaction.get_counter(&from).await? >= 10;
    ///     if is_covered {
    ///         transaction.add(&from, -10)?;
    ///         transaction.add(&to, 10)?;
    ///     }
    ///     Ok::<_, ClientError>(is_covered)
    /// });
    /// println!("transferred: {}", transfer.await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Transaction::set`].
    pub fn add(&self, key: &Key, number: i64) -> Result<(), ClientError> {
        self.atomic(key, AtomicOp::CounterAdd, &Value::from_counter(number))
    }

    /// Returns a counter's value, or 0 if the key is absent.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the value is no counter. Otherwise as [`Transaction::get`].
    pub async fn get_counter(&self, key: &Key) -> Result<i64, ClientError> {
        let Some(value) = self.get(key).await? else { return Ok(0) };
        value.to_counter().map_err(|error| {
            let detail = format!("{key}: {error}");
            ClientError::Refused(Box::new(Problem::new(ErrorCode::InvalidRequest, detail)))
        })
    }
}
