//! Whose epoch a component serves: the fence that every request of an epoch passes first.

use plinth_types::{Epoch, Incarnation};

use crate::{ErrorCode, Problem};

/// The epoch that a component serves, and the director that assigned it. Epochs only go up, and an
/// epoch belongs to one director: so a leftover director can't take back what its successor holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochFence {
    epoch: Epoch,
    director: Option<Incarnation>,
}

/// What an accepted assignment means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// A new epoch begins.
    Anew,
    /// The same director repeats itself.
    Again,
}

/// A request that does not belong to the epoch served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceError {
    /// Its epoch is over.
    #[error("epoch {asked} is over: epoch {serving} is served; read the layout again")]
    Over {
        /// The request's epoch.
        asked: Epoch,
        /// The epoch served.
        serving: Epoch,
    },
    /// Its epoch has not begun here.
    #[error("epoch {asked} has not begun here: epoch {serving} is served")]
    NotBegun {
        /// The request's epoch.
        asked: Epoch,
        /// The epoch served; 0 before the first.
        serving: Epoch,
    },
    /// Another director holds the epoch.
    #[error("epoch {epoch} belongs to director {holder} and not to {asked}")]
    OtherDirector {
        /// The epoch.
        epoch: Epoch,
        /// The director that asks.
        asked: Incarnation,
        /// The director that holds it.
        holder: Incarnation,
    },
}

impl From<FenceError> for Problem {
    fn from(error: FenceError) -> Problem {
        let code = match error {
            FenceError::Over { .. } => ErrorCode::StaleEpoch,
            FenceError::NotBegun { .. } => ErrorCode::NotReady,
            FenceError::OtherDirector { .. } => ErrorCode::Superseded,
        };
        let problem = Problem::new(code, error.to_string());
        match error {
            FenceError::Over { serving, .. } => problem.with_latest_epoch(serving),
            FenceError::NotBegun { .. } | FenceError::OtherDirector { .. } => problem,
        }
    }
}

impl EpochFence {
    /// The epoch served; 0 before the first.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Takes up an epoch for a director.
    ///
    /// # Errors
    /// The epoch is lower than the one served, or the same and another director's; nothing changes.
    pub fn take(&mut self, epoch: Epoch, director: Incarnation) -> Result<Acceptance, FenceError> {
        match self.director {
            Some(_) if epoch == self.epoch => {
                self.holds(epoch, director).map(|()| Acceptance::Again)
            }
            _ if epoch <= self.epoch => Err(FenceError::Over { asked: epoch, serving: self.epoch }),
            _ => {
                *self = EpochFence { epoch, director: Some(director) };
                Ok(Acceptance::Anew)
            }
        }
    }

    /// Checks that a request belongs to the epoch served.
    ///
    /// # Errors
    /// It belongs to another epoch.
    pub fn serves(&self, epoch: Epoch) -> Result<(), FenceError> {
        match epoch.cmp(&self.epoch) {
            std::cmp::Ordering::Less => Err(FenceError::Over { asked: epoch, serving: self.epoch }),
            std::cmp::Ordering::Equal if self.director.is_some() => Ok(()),
            std::cmp::Ordering::Equal | std::cmp::Ordering::Greater => {
                Err(FenceError::NotBegun { asked: epoch, serving: self.epoch })
            }
        }
    }

    /// Checks that an order belongs to the epoch served and comes from its director.
    ///
    /// # Errors
    /// It belongs to another epoch, or comes from another director.
    pub fn holds(&self, epoch: Epoch, director: Incarnation) -> Result<(), FenceError> {
        self.serves(epoch)?;
        match self.director {
            Some(holder) if holder != director => {
                Err(FenceError::OtherDirector { epoch, asked: director, holder })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Incarnation = Incarnation(1);
    const SECOND: Incarnation = Incarnation(2);

    #[test]
    fn epochs_only_go_up_and_belong_to_one_director() {
        let mut fence = EpochFence::default();
        assert!(matches!(fence.serves(Epoch(0)), Err(FenceError::NotBegun { .. })));
        assert!(matches!(fence.take(Epoch(0), FIRST), Err(FenceError::Over { .. })));
        assert_eq!(fence.take(Epoch(3), FIRST), Ok(Acceptance::Anew));
        assert_eq!(fence.take(Epoch(3), FIRST), Ok(Acceptance::Again));
        assert!(matches!(fence.take(Epoch(3), SECOND), Err(FenceError::OtherDirector { .. })));
        assert!(matches!(fence.take(Epoch(2), FIRST), Err(FenceError::Over { .. })));
        assert_eq!(fence.take(Epoch(4), SECOND), Ok(Acceptance::Anew));
        assert!(matches!(fence.holds(Epoch(3), FIRST), Err(FenceError::Over { .. })));
        assert!(matches!(fence.holds(Epoch(4), FIRST), Err(FenceError::OtherDirector { .. })));
        assert_eq!(fence.holds(Epoch(4), SECOND), Ok(()));
        assert!(matches!(fence.serves(Epoch(5)), Err(FenceError::NotBegun { .. })));
    }
}
