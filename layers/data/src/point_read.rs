//! Reads one key within the response budget.
//!
//! The size of a value is unknown until it is read, and reserving 1.5 MiB for each would admit few requests. So keys are
//! first read with a limit, above which a storage returns only the value's length. A longer value is read again once
//! its memory is reserved.

use std::time::Duration;

use plinth_access::errors::failed;
use plinth_client::{ClientError, RowRead};
use plinth_service::Failure;
use plinth_types::{LARGE_VALUE_LIMIT, Row, VALUE_LIMIT};

use super::memory::{Reservation, UNCOUNTED_BYTES};

/// Reads one key with `read`, which takes the limit on its value and the time left. `reservation` must be empty, and
/// afterwards covers the value. `expected_bytes` is the value's likely length, or 0 if that is unknown or small.
pub(super) async fn read_one<F>(
    reservation: &mut Reservation,
    expected_bytes: usize,
    read: impl Fn(u32, Duration) -> F,
) -> Result<RowRead, Failure>
where
    F: Future<Output = Result<RowRead, ClientError>>,
{
    let mut limit = if expected_bytes > UNCOUNTED_BYTES {
        reservation.grow_to(expected_bytes).await?;
        expected_bytes
    } else if reservation.grow_if_idle(VALUE_LIMIT) {
        // While memory is plentiful, values of moderate size take one round trip too.
        VALUE_LIMIT
    } else {
        UNCOUNTED_BYTES
    };
    let mut is_first = true;
    loop {
        let found = read(limit as u32, reservation.time_left()).await.map_err(failed)?;
        let bytes = found.row.as_ref().map_or(0, Row::value_bytes);
        if !found.row.as_ref().is_some_and(Row::is_value_omitted) {
            reservation.shrink_to(bytes);
            return Ok(found);
        }
        // The next read may be at a later version. If the value has grown once, allow for any size.
        limit = if std::mem::take(&mut is_first) { bytes } else { bytes.max(LARGE_VALUE_LIMIT) };
        reservation.shrink_to(0);
        reservation.grow_to(limit).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use plinth_api::ErrorCode;
    use tokio::time::sleep;

    use plinth_types::Version;

    use super::*;
    use crate::memory::ResponseBudget;

    #[tokio::test(start_paused = true)]
    async fn a_long_value_is_read_only_within_its_reservation() {
        let (budget, wait) = (ResponseBudget::new(LARGE_VALUE_LIMIT), Duration::from_secs(1));
        // The value grows between the reads.
        let (sizes, limits) = ([200_000, 300_000, 400_000], RefCell::new(Vec::new()));
        let read = |limit: u32, _| {
            let row = Row::new(vec![0; sizes[limits.borrow().len() % 3]].into(), None);
            limits.borrow_mut().push(limit as usize);
            ready(Ok(RowRead { version: Version(1), row: Some(row.limited(limit)) }))
        };
        let mut first = budget.take(0, wait).await.unwrap();
        let found = read_one(&mut first, 0, read).await.unwrap();
        assert_eq!(found.row.unwrap().value.0.len(), 400_000);
        assert_eq!(limits.take(), [VALUE_LIMIT, 200_000, LARGE_VALUE_LIMIT]);

        let _rest = budget.take(LARGE_VALUE_LIMIT - 400_000, wait).await.unwrap();
        let refused =
            read_one(&mut budget.take(0, wait).await.unwrap(), 0, read).await.unwrap_err();
        assert_eq!(refused.0.code, ErrorCode::Overloaded);
        assert_eq!(limits.take(), [UNCOUNTED_BYTES]);
        read_one(&mut budget.take(0, wait).await.unwrap(), 200_000, read).await.unwrap_err();
        assert!(limits.take().is_empty(), "a value that is known to be large waits first");
    }

    #[tokio::test(start_paused = true)]
    async fn both_reads_of_a_long_value_and_the_wait_between_share_one_deadline() {
        let (budget, second) = (ResponseBudget::new(LARGE_VALUE_LIMIT), Duration::from_secs(1));
        let other = budget.take(LARGE_VALUE_LIMIT, second).await.unwrap();
        let limits = RefCell::new(Vec::new());
        let read = async |limit: u32, within: Duration| {
            limits.borrow_mut().push(within.as_secs());
            sleep(2 * second).await;
            let row = Row::new(vec![0; 200_000].into(), None).limited(limit);
            Ok(RowRead { version: Version(1), row: Some(row) })
        };
        let mut reservation = budget.take(0, 5 * second).await.unwrap();
        reservation.start_deadline();
        let release = async {
            sleep(3 * second).await;
            drop(other);
        };
        tokio::join!(read_one(&mut reservation, 0, &read), release).0.unwrap();
        assert_eq!(limits.take(), [5, 2]);
    }
}
