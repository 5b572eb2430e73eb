//! The transaction that a shell has open.
//!
//! The cluster keeps one for 5 s, and people think for longer. So its steps are noted here with what they have read.
//! Where the cluster's transaction is gone, they are carried out again in a new one: if all reads are as they were, it
//! is as if the transaction had run then, and else it has failed.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::gateway::{
    Begun, Change, ReadResult, Reading, Steps, StepsAnswer, TransactionAnswer, TransactionRequest,
};
use plinth_types::{Key, Version};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::connection::request::{ANSWER, Refused, Sent, exchange};
use crate::flags::AskArgs;
use crate::output::{ErrorKind, FAILURE};
use crate::shared::keys::{commit_addition, not_a_counter};
use crate::shared::transaction::{commit, new_name};

/// How often a transaction is carried out again before it is given up.
const TRIES: u32 = 5;
/// The pause before that.
const PAUSE: Duration = Duration::from_millis(20);

/// What the shell says to a cluster.
pub(super) struct Session<'a> {
    ask: &'a AskArgs,
    open: Option<Open>,
}

/// An open transaction.
#[derive(Default)]
struct Open {
    /// The cluster's transaction; none before the first step, and once it is gone.
    id: Option<String>,
    /// What was done in it, and read.
    steps: Vec<(Steps, Vec<ReadResult>)>,
}

impl Session<'_> {
    pub(super) const fn new(ask: &AskArgs) -> Session<'_> {
        Session { ask, open: None }
    }

    pub(super) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Opens a transaction.
    pub(super) fn begin(&mut self) -> Result<(), Refused> {
        if self.is_open() {
            return Err(wrong("a transaction is already open; commit or rollback first"));
        }
        self.open = Some(Open::default());
        Ok(())
    }

    /// Gives the open transaction up.
    pub(super) fn reset(&mut self) -> Result<(), Refused> {
        let open = self.open.take().ok_or_else(|| wrong("no transaction is open"))?;
        if let Some(id) = open.id {
            // It ends by itself in a moment.
            let _ = exchange(self.ask, &format!("/v1/transactions/{id}"), &Sent::Delete, ANSWER);
        }
        Ok(())
    }

    /// Reads or changes, in the open transaction or in one of its own. The version is that of a commit.
    pub(super) fn step(
        &mut self,
        steps: Steps,
    ) -> Result<(Vec<ReadResult>, Option<Version>), Refused> {
        if let (Some(_), Some(Change::Add(add))) = (&self.open, steps.mutations.first()) {
            self.check_counter(&add.key)?;
        }
        let Some(open) = &mut self.open else {
            let changes = !steps.mutations.is_empty();
            let Steps { reads, mutations } = steps;
            let whole = TransactionRequest { reads, mutations, ..TransactionRequest::default() };
            let answer = match whole.mutations.first().cloned() {
                Some(Change::Add(add)) => commit_addition(self.ask, &add.key, whole)?,
                _ => commit(self.ask, whole)?,
            };
            return Ok((answer.reads, changes.then_some(answer.version)));
        };
        let reads = open.repeat(self.ask, Refused::may_pass, |open, ask| {
            operate(ask, &open.id(ask)?, &steps)
        })?;
        open.steps.push((steps, reads.clone()));
        Ok((reads, None))
    }

    /// Refuses a key that holds something other than a counter. Unless the open transaction has written the key, it is read
    /// outside of it, so that additions still do not conflict with each other.
    fn check_counter(&mut self, key: &Key) -> Result<(), Refused> {
        let writes_key = |change: &Change| match change {
            Change::Set(set) => set.key == *key,
            Change::Clear(clear) => clear.key == *key,
            Change::ClearRange(range) => (&range.from..&range.to).contains(&key),
            _ => false,
        };
        let steps = self.open.iter().flat_map(|open| &open.steps);
        let is_own = steps.flat_map(|(steps, _)| &steps.mutations).any(writes_key);
        let reads = vec![Reading { key: Some(key.clone()), ..Reading::default() }];
        let found = match is_own {
            true => self.step(Steps { reads, mutations: Vec::new() })?.0,
            false => match commit(
                self.ask,
                TransactionRequest { reads, ..TransactionRequest::default() },
            ) {
                // The user may write the key without a grant to read it.
                Err(refused) if refused.is(ErrorCode::Forbidden) => Vec::new(),
                answer => answer?.reads,
            },
        };
        match found.first() {
            Some(ReadResult::Key { value: Some(value), .. }) if value.as_counter().is_none() => {
                Err(not_a_counter(key))
            }
            _ => Ok(()),
        }
    }

    /// Commits the open transaction, and says at which version. One that fails is given up.
    pub(super) fn commit(&mut self) -> Result<Version, Refused> {
        let mut open = self.open.take().ok_or_else(|| wrong("no transaction is open"))?;
        let has_failed =
            |refused: &Refused| refused.may_pass() && refused.kind() != ErrorKind::UnknownOutcome;
        open.repeat(self.ask, has_failed, |open, ask| conclude(ask, &open.id(ask)?))
    }
}

/// Commits under a name until it is known what became of it.
fn conclude(ask: &AskArgs, id: &str) -> Result<Version, Refused> {
    let body = json!({ "idempotency_id": new_name() });
    let path = format!("/v1/transactions/{id}/commit");
    let deadline = Instant::now() + ANSWER;
    let mut is_in_doubt = false;
    loop {
        let mut refused = match exchange(ask, &path, &Sent::Named(&body), ANSWER) {
            Ok(answer) => return Ok(answer.read::<TransactionAnswer>()?.version),
            Err(refused) => refused,
        };

        // Only these codes prove that no attempt has committed. After any other failure, such as an unreachable
        // gateway, a replay could apply the transaction twice.
        let is_settled =
            [ErrorCode::TransactionEnded, ErrorCode::Conflict, ErrorCode::TransactionTooOld]
                .into_iter()
                .any(|code| refused.is(code));
        is_in_doubt = !is_settled && (is_in_doubt || refused.kind() == ErrorKind::UnknownOutcome);
        refused.follows_unknown = is_in_doubt;

        let may_settle = refused.may_pass() || refused.is_unknown();
        if !is_in_doubt || !may_settle || Instant::now() >= deadline {
            return Err(refused);
        }
        std::thread::park_timeout(PAUSE);
    }
}

fn wrong(message: &str) -> Refused {
    Refused::new(FAILURE, message.to_owned())
}

impl Open {
    /// The cluster's transaction, begun where there is none.
    fn id(&mut self, ask: &AskArgs) -> Result<String, Refused> {
        if let Some(id) = &self.id {
            return Ok(id.clone());
        }
        let sent = Sent::Post(&Value::Null);
        let begun: Begun = exchange(ask, "/v1/transactions/begin", &sent, ANSWER)?.read()?;
        for (steps, before) in &self.steps {
            if operate(ask, &begun.transaction, steps)? != *before {
                return Err(Refused::of_kind(
                    ErrorKind::ConditionFailed,
                    "the transaction read data that was since changed by others; begin it again"
                        .to_owned(),
                ));
            }
        }
        // Only now has it all that was done.
        self.id = Some(begun.transaction.clone());
        Ok(begun.transaction)
    }

    /// Does something in the cluster's transaction, and again in a new one where it has failed so that it may.
    fn repeat<T>(
        &mut self,
        ask: &AskArgs,
        may_repeat: impl Fn(&Refused) -> bool,
        mut attempt: impl FnMut(&mut Open, &AskArgs) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let mut tries = 1;
        loop {
            match attempt(self, ask) {
                Err(refused) if may_repeat(&refused) => {
                    // Whether a lost request was carried out nobody knows; a new transaction has none of it.
                    self.id = None;
                    if tries == TRIES {
                        return Err(refused);
                    }
                    tries += 1;
                    std::thread::park_timeout(PAUSE);
                }
                result => return result,
            }
        }
    }
}

fn operate(ask: &AskArgs, id: &str, steps: &impl Serialize) -> Result<Vec<ReadResult>, Refused> {
    let body = serde_json::to_value(steps).map_err(|error| wrong(&error.to_string()))?;
    let path = format!("/v1/transactions/{id}/operations");
    let answer: StepsAnswer = exchange(ask, &path, &Sent::Post(&body), ANSWER)?.read()?;
    Ok(answer.reads)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::connection::request::tests::serve;

    #[test]
    fn a_commit_in_doubt_is_repeated_until_the_cluster_settles_it() {
        let problem = |code: ErrorCode| {
            Some((code.status().as_u16(), json!(plinth_api::Problem::new(code, ""))))
        };
        for (last, expected) in [
            (ErrorCode::TransactionEnded, ErrorKind::Unavailable),
            (ErrorCode::Forbidden, ErrorKind::UnknownOutcome),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let ask =
                AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
            let responses = [None, problem(ErrorCode::Overloaded), problem(last)];
            std::thread::spawn(move || serve(&listener, &responses));

            let refused = conclude(&ask, "1").unwrap_err();
            assert!(refused.is(last) && refused.kind() == expected, "{refused:?}");
        }
    }
}
