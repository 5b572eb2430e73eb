//! The interactive transactions that one gateway keeps: bounded in number and in bytes, and
//! forgotten when their time is over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::ErrorCode;
use plinth_data::transaction::Suspended;
use plinth_service::Failure;
use tokio::time::Instant;

use crate::request::{ended, undecided};

/// How long an interactive transaction lives: as long as its read version may stay readable.
pub(super) const LIFE: Duration = Duration::from_secs(5);
/// How many transactions that ended without effect are remembered. Of one that is forgotten, a
/// commit is told that nobody knows what became of it, which is never wrong.
const REMEMBERED: usize = 1 << 16;

/// How much is kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Transactions.
    pub(crate) transactions: usize,
    /// Bytes of keys and values that they have written, about.
    pub(crate) bytes: usize,
}

/// The interactive transactions of a gateway.
pub(crate) struct Sessions<T = Suspended> {
    bounds: Bounds,
    kept: Mutex<Kept<T>>,
}

struct Kept<T> {
    sessions: BTreeMap<u64, Session<T>>,
    /// Numbers in the order in which they expire. Some are gone already.
    expiries: VecDeque<(Instant, u64)>,
    bytes: usize,
    /// Those that ended without effect, and will never have one; and their order.
    without_effect: BTreeSet<u64>,
    remembered: VecDeque<u64>,
}

struct Session<T> {
    transaction: T,
    owner: Option<String>,
    /// What counts of it in [`Kept::bytes`].
    bytes: usize,
}

impl<T> Kept<T> {
    fn remove(&mut self, number: u64) -> Option<Session<T>> {
        let session = self.sessions.remove(&number)?;
        self.bytes -= session.bytes;
        Some(session)
    }

    fn forget_expired(&mut self, now: Instant) {
        while let Some((until, number)) = self.expiries.front().copied()
            && until <= now
        {
            self.expiries.pop_front();
            if self.remove(number).is_some() {
                self.had_no_effect(number);
            }
        }
    }

    fn had_no_effect(&mut self, number: u64) {
        if self.without_effect.insert(number) {
            self.remembered.push_back(number);
        }
        while self.remembered.len() > REMEMBERED
            && let Some(oldest) = self.remembered.pop_front()
        {
            self.without_effect.remove(&oldest);
        }
    }
}

impl<T: Clone> Sessions<T> {
    pub(crate) fn new(bounds: Bounds) -> Sessions<T> {
        let kept = Kept {
            sessions: BTreeMap::new(),
            expiries: VecDeque::new(),
            bytes: 0,
            without_effect: BTreeSet::new(),
            remembered: VecDeque::new(),
        };
        Sessions { bounds, kept: Mutex::new(kept) }
    }

    /// Acts on those whose time is not over.
    fn with<R>(&self, act: impl FnOnce(&mut Kept<T>, Instant) -> R) -> R {
        let now = Instant::now();
        let mut kept = self.kept.lock();
        kept.forget_expired(now);
        act(&mut kept, now)
    }

    /// Keeps a transaction under a number of its own.
    ///
    /// # Errors
    /// `overloaded`: there are too many.
    pub(super) fn add(
        &self,
        number: u64,
        transaction: T,
        owner: Option<String>,
    ) -> Result<(), Failure> {
        self.with(|kept, now| {
            let most = self.bounds.transactions;
            if kept.sessions.len() >= most {
                let detail =
                    format!("{most} transactions are open at this gateway, which is the limit");
                return Err(Failure::new(ErrorCode::Overloaded, detail));
            }
            let until = now + LIFE;
            kept.expiries.push_back((until, number));
            let session = Session { transaction, owner, bytes: 0 };
            kept.sessions.insert(number, session);
            Ok(())
        })
    }

    /// Returns the owner of an open transaction, if it has one.
    pub(super) fn owner(&self, number: u64) -> Option<String> {
        self.with(|kept, _| kept.sessions.get(&number)?.owner.clone())
    }

    /// Runs `change` if the transaction is open, while no commit can take it. A failed batch may be partly buffered, so it
    /// aborts the transaction.
    pub(super) fn mutate<E>(
        &self,
        number: u64,
        is_batch: bool,
        change: impl FnOnce() -> Result<(), E>,
    ) -> Option<Result<(), E>> {
        self.with(|kept, _| {
            kept.sessions.get(&number)?;
            let result = change();
            if result.is_err() && is_batch {
                kept.remove(number);
                kept.had_no_effect(number);
            }
            Some(result)
        })
    }

    /// The transaction, which is to grow by so many bytes: they count from now on.
    ///
    /// # Errors
    /// `overloaded`: all of them together have written too much. None where there is no such one.
    pub(super) fn grow(&self, number: u64, bytes: usize) -> Result<Option<T>, Failure> {
        self.with(|kept, _| {
            let Some(session) = kept.sessions.get_mut(&number) else { return Ok(None) };
            let most = self.bounds.bytes;
            if kept.bytes.saturating_add(bytes) > most {
                let detail =
                    format!("this gateway's buffer for open transactions ({most} bytes) is full");
                return Err(Failure::new(ErrorCode::Overloaded, detail));
            }
            kept.bytes += bytes;
            session.bytes += bytes;
            Ok(Some(session.transaction.clone()))
        })
    }

    /// The transaction, to be committed. Unless [`Sessions::had_no_effect`] is told otherwise, it is
    /// taken to be committed from now on. What it has written counts until the commit is over.
    ///
    /// # Errors
    /// `transaction_ended` where it is known to have had no effect; else it may have been committed,
    /// and it is `commit_unknown_result`.
    pub(super) fn take(&self, number: u64) -> Result<Committing<'_, T>, Failure> {
        self.with(|kept, _| match kept.sessions.remove(&number) {
            Some(session) => Ok(Committing { sessions: self, session }),
            None if kept.without_effect.contains(&number) => Err(ended()),
            None => Err(undecided()),
        })
    }

    /// Gives a transaction up. Answers whether it was there.
    pub(super) fn give_up(&self, number: u64) -> bool {
        self.with(|kept, _| {
            let is_open = kept.remove(number).is_some();
            if is_open {
                kept.had_no_effect(number);
            }
            is_open
        })
    }

    /// A transaction that was taken was not committed, and never will be.
    pub(super) fn had_no_effect(&self, number: u64) {
        self.with(|kept, _| kept.had_no_effect(number));
    }
}

/// A transaction that is being committed.
pub(super) struct Committing<'a, T: Clone> {
    sessions: &'a Sessions<T>,
    session: Session<T>,
}

impl<T: Clone> Committing<'_, T> {
    pub(super) fn transaction(&self) -> &T {
        &self.session.transaction
    }
}

impl<T: Clone> Drop for Committing<'_, T> {
    fn drop(&mut self) {
        self.sessions.with(|kept, _| kept.bytes -= self.session.bytes);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transactions_are_bounded_in_number_and_bytes_and_go_with_their_time() {
        let sessions = Sessions::new(Bounds { transactions: 2, bytes: 100 });
        let code = |failure: Failure| failure.0.code;
        assert!(sessions.add(1, (), None).is_ok());
        advance(LIFE / 2).await;
        assert!(sessions.add(2, (), None).is_ok());
        assert_eq!(sessions.add(3, (), None).map_err(code), Err(ErrorCode::Overloaded));
        assert!(sessions.grow(1, 60).is_ok_and(|found| found.is_some()));
        assert!(sessions.grow(2, 40).is_ok_and(|found| found.is_some()));
        assert_eq!(sessions.grow(2, 1).map(drop).map_err(code), Err(ErrorCode::Overloaded));
        assert!(sessions.grow(9, 1).is_ok_and(|found| found.is_none()), "no such one");
        advance(LIFE / 2).await;
        assert!(sessions.grow(1, 0).unwrap().is_none(), "its time is over");
        assert!(sessions.add(3, (), None).is_ok() && sessions.grow(2, 0).unwrap().is_some());
        assert!(sessions.grow(3, 60).is_ok_and(|found| found.is_some()), "its bytes are free");
        let committing = sessions.take(2).expect("it is there");
        assert_eq!(sessions.grow(3, 40).map(drop).map_err(code), Err(ErrorCode::Overloaded));
        drop(committing);
        assert_eq!(sessions.take(2).map(drop).map_err(code), Err(ErrorCode::CommitUnknownResult));
        assert!(sessions.grow(3, 40).is_ok_and(|found| found.is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn only_what_is_known_to_have_had_no_effect_is_said_to_have_ended() {
        let sessions = Sessions::new(Bounds { transactions: 9, bytes: 100 });
        for number in 1..=4 {
            sessions.add(number, (), None).expect("room");
        }
        let told = |number| sessions.take(number).map(drop).map_err(|failure| failure.0.code);
        assert_eq!((told(1), told(2)), (Ok(()), Ok(())));
        // The first one met a conflict; of the second one the answer is lost.
        sessions.had_no_effect(1);
        assert!(sessions.give_up(3) && !sessions.give_up(3) && !sessions.give_up(2));
        advance(LIFE).await;
        let (ended, unknown) =
            (Err(ErrorCode::TransactionEnded), Err(ErrorCode::CommitUnknownResult));
        assert_eq!([told(1), told(2), told(3), told(4)], [ended, unknown, ended, ended]);
        assert_eq!(told(5), unknown, "nobody knows it");
        for number in 10..=10 + REMEMBERED as u64 {
            sessions.had_no_effect(number);
        }
        assert_eq!(told(1), unknown, "forgotten");
    }
}
