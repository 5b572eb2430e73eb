//! Bounds the memory of responses with many values. Those with one value are bounded by the number of requests.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_service::{ByteBudget, Failure, HeldBytes};
use plinth_types::VALUE_LIMIT;

/// Bytes of keys and values that responses may hold at a time. A response reserves its largest possible size before
/// anything is read.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget(ByteBudget);

/// A part of the budget, to be kept until the response is sent.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    bytes: Option<HeldBytes>,
}

impl Reservation {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_none()
    }
}

impl ResponseBudget {
    pub(crate) fn new(bytes: usize) -> ResponseBudget {
        ResponseBudget(ByteBudget::new(bytes))
    }

    /// Waits for free space in the order of arrival, or fails with `overloaded`.
    pub(crate) async fn take(
        &self,
        bytes: usize,
        within: Duration,
    ) -> Result<Reservation, Failure> {
        if bytes <= VALUE_LIMIT {
            return Ok(Reservation::default());
        }
        let Some(held) = self.0.hold(bytes, within).await else {
            let detail = format!(
                "the response buffer of this gateway ({} bytes) is full; read less at a time, or retry shortly",
                self.0.bytes()
            );
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        };
        Ok(Reservation { bytes: Some(held) })
    }
}
