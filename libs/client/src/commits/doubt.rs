//! Reports whether a commit can still take effect, to observers that outlive its caller. No I/O.

use std::fmt;
use std::sync::Arc;

use plinth_types::Version;

use crate::attempts::Attempt;
use crate::error::ClientError;

/// Follows the attempts at a commit. The client drops an observer only once it will send no further attempt, which in a
/// group may be after the caller has left.
pub trait CommitObserver: fmt::Debug + Send + Sync {
    /// Receives the last version at which the commit can still take effect, or `None` once no attempt can any more.
    fn set_doubt(&self, until: Option<Version>);
}

/// The observers of one commit.
pub(super) struct Doubt {
    observers: Vec<Arc<dyn CommitObserver>>,
    /// True if an attempt has lost its response, and no later one has been decided.
    has_lost_attempt: bool,
}

impl Doubt {
    pub(super) fn new(observers: Vec<Arc<dyn CommitObserver>>) -> Doubt {
        Doubt { observers, has_lost_attempt: false }
    }

    /// Call this before sending, because the caller may be cancelled while it waits for the response.
    pub(super) fn begin_attempt(&self, until: Version) {
        self.observers.iter().for_each(|observer| observer.set_doubt(Some(until)));
    }

    /// A verdict of the resolvers also decides the earlier attempts. A refusal says nothing about those.
    pub(super) fn end_attempt<T>(&mut self, result: &Result<Attempt<T>, ClientError>) {
        self.has_lost_attempt = match result {
            Ok(Attempt::Done(_)) | Err(ClientError::Conflict | ClientError::TooOld) => false,
            Err(ClientError::CommitUnknownResult(_)) => true,
            Ok(Attempt::Again(_)) | Err(_) => self.has_lost_attempt,
        };
        if !self.has_lost_attempt {
            self.observers.iter().for_each(|observer| observer.set_doubt(None));
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    const UNTIL: Version = Version(7);

    #[derive(Debug, Default)]
    struct Observer(Mutex<Option<Version>>);

    impl CommitObserver for Observer {
        fn set_doubt(&self, until: Option<Version>) {
            *self.0.lock() = until;
        }
    }

    /// Returns the doubt that remains after attempts with these results.
    fn after(results: &[Result<Attempt<()>, ClientError>]) -> Option<Version> {
        let observer = Arc::new(Observer::default());
        let mut doubt = Doubt::new(vec![Arc::<Observer>::clone(&observer)]);
        let seen = || *observer.0.lock();
        for result in results {
            doubt.begin_attempt(UNTIL);
            assert_eq!(seen(), Some(UNTIL), "a caller that leaves now leaves a doubt");
            doubt.end_attempt(result);
        }
        seen()
    }

    #[test]
    fn a_commit_is_in_doubt_while_any_attempt_can_take_effect() {
        let lost = || Err(ClientError::CommitUnknownResult("timed out".to_owned()));
        let refused = || Ok(Attempt::Again("overloaded".to_owned()));

        assert_eq!(after(&[Ok(Attempt::Done(()))]), None);
        assert_eq!(after(&[Err(ClientError::Conflict)]), None);
        assert_eq!(after(&[refused()]), None);

        assert_eq!(after(&[lost()]), Some(UNTIL));
        assert_eq!(after(&[lost(), refused()]), Some(UNTIL));
        assert_eq!(after(&[lost(), Err(ClientError::TooOld)]), None);
        assert_eq!(after(&[lost(), Ok(Attempt::Done(()))]), None);
    }
}
