//! How much of users' bodies is held at a time. A body counts until its request has been answered:
//! what it was parsed into is as large.

use std::sync::Arc;

use parking_lot::Mutex;
use plinth_api::ErrorCode;

use crate::{ByteBudget, Failure, HeldBytes, SMALL_BODY};

/// What a service's users may send at a time. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Budget(ByteBudget);

impl Budget {
    pub(crate) fn new(bytes: usize) -> Budget {
        Budget(ByteBudget::new(bytes))
    }

    /// Nothing is held yet.
    pub(crate) fn share(&self) -> Share {
        Share { budget: self.clone(), held: Arc::default() }
    }
}

/// One request's part of the budget for bodies, held until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Share {
    budget: Budget,
    held: Arc<Mutex<Option<HeldBytes>>>,
}

impl Share {
    /// Holds so many bytes at least.
    ///
    /// # Errors
    /// `overloaded`: others hold too much.
    pub fn hold(&self, bytes: usize) -> Result<(), Failure> {
        if bytes <= SMALL_BODY {
            return Ok(());
        }
        let mut held = self.held.lock();
        let has = held.as_ref().map_or(0, HeldBytes::bytes);
        let Some(more) = self.budget.0.try_hold(bytes.saturating_sub(has)) else {
            let limit = self.budget.0.bytes();
            let detail = format!("the buffer for request bodies ({limit} bytes) is full");
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        };
        match held.as_mut() {
            Some(held) => held.merge(more),
            None => *held = Some(more),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BODY_BUDGET, BODY_LIMIT};

    #[test]
    fn large_bodies_share_what_there_is_and_small_ones_need_none_of_it() {
        let budget = Budget::new(BODY_BUDGET);
        let full: Vec<Share> = (0..BODY_BUDGET / BODY_LIMIT).map(|_| budget.share()).collect();
        for share in &full {
            share.hold(BODY_LIMIT / 2).expect("room");
            share.hold(BODY_LIMIT).expect("room, of which half is held already");
            share.hold(BODY_LIMIT / 4).expect("less than is held");
        }
        let late = budget.share();
        assert_eq!(
            late.hold(SMALL_BODY + 1).map_err(|failure| failure.0.code),
            Err(ErrorCode::Overloaded)
        );
        late.hold(SMALL_BODY).expect("small ones are not counted");
        drop(full);
        late.hold(BODY_LIMIT).expect("room again");
    }
}
