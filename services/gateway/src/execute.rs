//! Transactions as requests describe them, checked and carried out.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_api::gateway::{
    Action, Change, Checking, Comparison, Item, Operand, ReadResult, Reading, Setting,
    TransactionAnswer,
};
use plinth_api::leases::KeyLease;
use plinth_api::storage::READ_BATCH_KEYS;
use plinth_api::{ErrorCode, Problem, Retry};
use plinth_client::{
    ClientError, FirstRead, Isolation, RangeOptions, Transaction, TransactionError,
};
use plinth_service::{Caller, Failure};
use plinth_types::{Key, KeyRange, VALUE_LIMIT, Value, Version};

use crate::conditions::tag;
use crate::http::Gateway;
use crate::ranges::most_bytes;
use crate::request_names::{Named, is_settled, untold};
use crate::requester::Requester;

/// Checks, reads and changes of one request.
const PARTS: usize = 10_000;
/// Keys that a range answers with where the caller names no limit.
pub(crate) const DEFAULT_ROWS: u32 = 1_000;
/// Keys that a range answers with at most.
pub(crate) const MAX_ROWS: u32 = 10_000;
/// Bytes of keys and values that one request is answered with, about.
pub(crate) const ANSWER_BYTES: usize = 8 << 20;
/// Bytes that one request reads at most. Single keys are read whole, and of each range one row at least.
const READ_BYTES: usize = 16 << 20;
/// Ranges of one transaction that are read at a time.
const CONCURRENT: usize = 16;

/// How requests for data fail.
pub(crate) const READ: &[ErrorCode] = &[
    ErrorCode::SystemKey,
    ErrorCode::LimitExceeded,
    ErrorCode::TransactionTooOld,
    ErrorCode::Overloaded,
    ErrorCode::NotReady,
    ErrorCode::PeerUnavailable,
    ErrorCode::NoQuorum,
    ErrorCode::FutureVersion,
    ErrorCode::Damaged,
];
/// How commits fail, beside.
pub(crate) const COMMIT: &[ErrorCode] =
    &[ErrorCode::Conflict, ErrorCode::CommitUnknownResult, ErrorCode::DiskFull];
/// How requests with an idempotency id fail, beside.
pub(crate) const ONCE: &[ErrorCode] = &[ErrorCode::IdempotencyMismatch];

/// Why a transaction's body ends.
pub(crate) enum Stop {
    Client(ClientError),
    Failure(Failure),
}

impl From<ClientError> for Stop {
    fn from(error: ClientError) -> Stop {
        Stop::Client(error)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failure(failure)
    }
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Failure {
        match stop {
            Stop::Client(error) => failed(error),
            Stop::Failure(failure) => failure,
        }
    }
}

impl TransactionError for Stop {
    fn client_error(&self) -> Option<&ClientError> {
        match self {
            Stop::Client(error) => Some(error),
            Stop::Failure(_) => None,
        }
    }
}

/// The client's error as an answer.
pub(crate) fn failed(error: ClientError) -> Failure {
    Failure::from(Problem::from(error))
}

pub(crate) fn invalid(field: &str, detail: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, detail).with("field", field)
}

/// What is to be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Key(Key),
    Range { range: KeyRange, limit: u32, reverse: bool },
}

impl Wanted {
    /// The key, where it is one.
    fn key(&self) -> Option<&Key> {
        match self {
            Wanted::Key(key) => Some(key),
            Wanted::Range { .. } => None,
        }
    }
}

/// A well-formed transaction.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) checks: Vec<(Key, Expected)>,
    pub(crate) reads: Vec<Wanted>,
    pub(crate) actions: Vec<Action>,
}

/// What a checked key must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    Value(Value),
    Absent,
    Present,
    /// A value with one of these entity tags.
    Tagged(Vec<String>),
    /// No value with one of these.
    NotTagged(Vec<String>),
    /// A value that compares so.
    Compared(Comparison, Operand),
    /// A last change whose version compares so.
    Changed(Comparison, Version),
}

impl Expected {
    /// Whether the version of the key's last change must be known.
    fn is_about_version(&self) -> bool {
        matches!(self, Expected::Tagged(_) | Expected::NotTagged(_) | Expected::Changed(..))
    }

    fn holds(&self, value: Option<&Value>, mod_version: Option<Version>) -> bool {
        let is_one_of =
            |tags: &[String]| value.is_some_and(|value| tags.contains(&tag(value, mod_version)));
        match self {
            Expected::Value(expected) => value == Some(expected),
            Expected::Absent => value.is_none(),
            Expected::Present => value.is_some(),
            Expected::Tagged(tags) => is_one_of(tags),
            Expected::NotTagged(tags) => !is_one_of(tags),
            Expected::Compared(comparison, operand) => compares(value, *comparison, operand),
            // Of a value without a version nobody knows whether it has changed.
            Expected::Changed(..) if value.is_some() && mod_version.is_none() => false,
            Expected::Changed(comparison, version) => {
                comparison.holds(mod_version.unwrap_or_default().cmp(version))
            }
        }
    }
}

/// Whether a value compares so. A number is compared with the counter that the value is, which is 0 where there is
/// none, as `add` takes it.
fn compares(value: Option<&Value>, comparison: Comparison, operand: &Operand) -> bool {
    let order = match operand {
        Operand::Bytes(bytes) => value.map(|value| value.cmp(bytes)),
        Operand::Number(number) => counter(value).map(|counter| counter.cmp(number)),
    };
    order.map_or(comparison == Comparison::Other, |order| comparison.holds(order))
}

/// The number that a value is: little-endian, signed; none where it has more than eight bytes.
fn counter(value: Option<&Value>) -> Option<i64> {
    let bytes = value.map_or(&[][..], Value::as_bytes);
    let mut number = [0; 8];
    number.get_mut(..bytes.len())?.copy_from_slice(bytes);
    Some(i64::from_le_bytes(number))
}

impl Plan {
    /// Refuses what this requester may not do.
    pub(crate) fn may_be_done_by(&self, requester: &Requester) -> Result<(), Failure> {
        let checks = self.checks.iter().map(|(key, _)| KeyRange::single(key));
        let reads = self.reads.iter().map(|wanted| match wanted {
            Wanted::Key(key) => KeyRange::single(key),
            Wanted::Range { range, .. } => range.clone(),
        });
        checks.chain(reads).try_for_each(|range| requester.may_read(&range))?;
        requester.may_change(&self.actions)
    }

    /// Bytes of keys and values that it reads at most, about.
    pub(crate) fn most_bytes(&self) -> usize {
        let of_keys = |keys: usize| keys.saturating_mul(VALUE_LIMIT).min(READ_BYTES);
        let keys = self.reads.iter().filter(|wanted| wanted.key().is_some()).count();
        // Beside its share, each range may have one row more.
        let rows = (self.reads.len() - keys).saturating_sub(1).saturating_mul(most_bytes(1));
        let most = ANSWER_BYTES.saturating_add(rows).min(READ_BYTES);
        let ranges = self.reads.iter().map(|wanted| match wanted {
            Wanted::Key(_) => 0,
            Wanted::Range { limit, .. } => {
                most_bytes(usize::try_from(*limit).unwrap_or(usize::MAX))
            }
        });
        let ranges = ranges.fold(0_usize, usize::saturating_add).min(most);
        of_keys(self.checks.len()).max(of_keys(keys) + ranges)
    }

    /// It may read at a cached version if its commit checks all that the answer depends on.
    fn first_read(&self) -> FirstRead {
        let has_lease = self.actions.iter().any(|action| matches!(action, Action::SetLeased(..)));
        let reads_keys = self.checks.len() + self.reads.len() > 0
            && self.reads.iter().all(|wanted| wanted.key().is_some());
        let is_checked = reads_keys && !self.actions.is_empty() && !has_lease;
        if is_checked { FirstRead::Cached } else { FirstRead::Latest }
    }

    /// A transaction that changes something and reads nothing.
    pub(crate) fn blind(action: Action) -> Plan {
        Plan { checks: Vec::new(), reads: Vec::new(), actions: vec![action] }
    }

    pub(crate) fn new(
        checks: Vec<Checking>,
        reads: Vec<Reading>,
        mutations: Vec<Change>,
    ) -> Result<Plan, Failure> {
        let parts = checks.len() + reads.len() + mutations.len();
        if parts > PARTS {
            let detail =
                format!("the transaction has {parts} parts; the limit is {PARTS}: split it");
            return Err(Failure::new(ErrorCode::LimitExceeded, detail)
                .with("limit", PARTS)
                .with("actual", parts));
        }
        let checks = checks.into_iter().enumerate().map(|(index, check)| {
            let expected = match (check.value, check.mod_version, check.absent, check.op) {
                (Some(value), None, None, None) => Expected::Value(value.into_value()),
                (Some(value), None, None, Some(comparison)) => {
                    Expected::Compared(comparison, value)
                }
                (None, Some(version), None, comparison) => {
                    Expected::Changed(comparison.unwrap_or(Comparison::Equal), version)
                }
                (None, None, Some(true), None) => Expected::Absent,
                (None, None, Some(false), None) => Expected::Present,
                _ => {
                    let field = format!("checks[{index}]");
                    let detail = format!(
                        "{field}: give either value or mod_version, with or without op, or absent"
                    );
                    return Err(invalid(&field, detail));
                }
            };
            Ok((check.key, expected))
        });
        let checks = checks.collect::<Result<_, Failure>>()?;
        for (index, mutation) in mutations.iter().enumerate() {
            if matches!(mutation, Change::Set(Setting { ttl: Some(_), lease: Some(_), .. })) {
                let field = format!("mutations[{index}]");
                return Err(invalid(&field, format!("{field}: give either ttl or lease")));
            }
        }
        let reads = reads
            .into_iter()
            .enumerate()
            .map(|(index, read)| wanted(read, &format!("reads[{index}]")));
        let reads = reads.collect::<Result<_, Failure>>()?;
        Ok(Plan { checks, reads, actions: mutations.into_iter().map(Action::from).collect() })
    }
}

/// A read of the right form.
pub(crate) fn wanted(read: Reading, field: &str) -> Result<Wanted, Failure> {
    let Reading { key, from, to, prefix, limit, reverse } = read;
    if let Some(key) = key {
        if from.is_some() || to.is_some() || prefix.is_some() || limit.is_some() || reverse {
            return Err(invalid(field, format!("{field}: key stands alone, a range has no key")));
        }
        return Ok(Wanted::Key(key));
    }
    let range = match (prefix, from, to) {
        (Some(prefix), None, None) => KeyRange::of_prefix(&prefix),
        (None, None, None) => {
            return Err(invalid(field, format!("{field}: name a key, a prefix, or from and to")));
        }
        (None, from, to) => {
            KeyRange { from: from.unwrap_or_default(), to: Some(to.unwrap_or(end())) }
        }
        (Some(_), _, _) => {
            return Err(invalid(field, format!("{field}: give either a prefix, or from and to")));
        }
    };
    let limit = limit.unwrap_or(DEFAULT_ROWS);
    if !(1..=MAX_ROWS).contains(&limit) {
        return Err(invalid(field, format!("{field}: limit must be 1 to {MAX_ROWS}, not {limit}")));
    }
    Ok(Wanted::Range { range, limit, reverse })
}

/// The end of users' keys.
fn end() -> Key {
    Key::from_static(plinth_types::SYSTEM_KEYSPACE)
}

/// Bytes of keys and values that a change makes the transaction larger by, about.
pub(crate) fn size(action: &Action) -> usize {
    match action {
        Action::Set(key, value)
        | Action::SetLeased(key, value, _)
        | Action::Atomic(key, _, value)
        | Action::StampedKey(key, _, value)
        | Action::StampedValue(key, value, _) => key.0.len() + value.0.len(),
        Action::Clear(key) => key.0.len(),
        Action::ClearRange(range) => {
            range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len())
        }
    }
}

/// Does to a transaction what a request asks for.
pub(crate) fn change(transaction: &Transaction, actions: &[Action]) -> Result<(), ClientError> {
    actions.iter().try_for_each(|action| match action {
        Action::Set(key, value) => transaction.set(key, value),
        Action::SetLeased(key, value, KeyLease::Granted(lease)) => {
            transaction.set_with_lease(key, value, *lease)
        }
        Action::SetLeased(key, value, KeyLease::New { id, ttl }) => {
            let id = id.unwrap_or_else(|| transaction.new_lease());
            transaction.grant_lease(id, *ttl)?;
            transaction.set_with_lease(key, value, id)
        }
        Action::Clear(key) => transaction.clear(key),
        Action::ClearRange(range) => transaction.clear_range(range),
        Action::Atomic(key, op, operand) => transaction.atomic(key, *op, operand),
        Action::StampedKey(key, offset, value) => {
            transaction.set_versionstamped_key(key, *offset, value)
        }
        Action::StampedValue(key, value, offset) => {
            transaction.set_versionstamped_value(key, value, *offset)
        }
    })
}

/// Reads what is wanted, in that order.
pub(crate) async fn read(
    transaction: &Transaction,
    wanted: &[Wanted],
) -> Result<Vec<ReadResult>, Stop> {
    if !wanted.is_empty() {
        // All of them at once must not ask for a version each.
        transaction.read_version().await?;
    }
    let keys: Vec<Key> = wanted.iter().filter_map(Wanted::key).cloned().collect();
    let ranges = wanted.iter().filter(|wanted| wanted.key().is_none()).cloned();
    let share = ANSWER_BYTES / wanted.len().max(1);
    let ranges = stream::iter(ranges.collect::<Vec<_>>())
        .map(|wanted| read_range(transaction.clone(), wanted, share))
        .buffered(CONCURRENT)
        .map_err(Stop::from)
        .try_fold((Vec::new(), 0), async |(mut results, mut bytes), result| {
            if let Some(ReadResult::Range { items, .. }) = &result {
                bytes +=
                    items.iter().map(|item| item.key.0.len() + item.value.0.len()).sum::<usize>();
            }
            may_answer(bytes)?;
            results.push(result);
            Ok((results, bytes))
        });
    let (values, ranges) = tokio::join!(read_keys(transaction, &keys), ranges);
    let (mut values, mut ranges) = (values?.into_iter(), ranges?.0.into_iter().flatten());
    let in_order = wanted.iter().filter_map(|wanted| match wanted.key() {
        Some(key) => Some(ReadResult::Key { key: key.clone(), value: values.next()? }),
        None => ranges.next(),
    });
    Ok(in_order.collect())
}

/// Values of keys, in order, as many at a time as one storage is asked for.
async fn read_keys(transaction: &Transaction, keys: &[Key]) -> Result<Vec<Option<Value>>, Stop> {
    if let [key] = keys {
        return Ok(vec![transaction.get(key).await?]);
    }
    let (mut values, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for keys in keys.chunks(READ_BATCH_KEYS) {
        let found = transaction.get_many(keys, Isolation::Serializable).await?;
        bytes += found.iter().flatten().map(|value| value.0.len()).sum::<usize>();
        may_answer(bytes)?;
        values.extend(found);
    }
    Ok(values)
}

fn may_answer(bytes: usize) -> Result<(), Failure> {
    if bytes <= READ_BYTES {
        return Ok(());
    }
    let detail = format!(
        "what is read has {bytes} bytes or more; the limit of one request is {READ_BYTES}: read \
         less at a time"
    );
    let failure = Failure::new(ErrorCode::LimitExceeded, detail);
    let failure = failure.with("field", "reads").with("actual_bytes", bytes);
    Err(failure.with("limit_bytes", READ_BYTES))
}

async fn read_range(
    transaction: Transaction,
    wanted: Wanted,
    limit_bytes: usize,
) -> Result<Option<ReadResult>, ClientError> {
    let Wanted::Range { range, limit, reverse } = wanted else { return Ok(None) };
    // One more, to tell whether there is more.
    let rows = usize::try_from(limit).unwrap_or(usize::MAX);
    let options = RangeOptions { limit: rows + 1, limit_bytes, reverse, ..RangeOptions::default() };
    let mut result = transaction.get_range(&range, options).await?;
    let more = result.more;
    result.items.truncate(rows);
    let items = result.items.into_iter();
    let items = items.map(|item| Item { key: item.key, value: item.value }).collect();
    let KeyRange { from, to } = range;
    Ok(Some(ReadResult::Range { from, to, items, more }))
}

/// Whether the keys have what is expected of them, which is read in the transaction.
///
/// # Errors
/// The first that has not.
pub(crate) async fn check(
    transaction: &Transaction,
    checks: &[(Key, Expected)],
) -> Result<(), Stop> {
    let keys: Vec<Key> = checks.iter().map(|(key, _)| key.clone()).collect();
    let found = read_keys(transaction, &keys).await?;
    let about_version = checks.iter().filter(|(_, expected)| expected.is_about_version());
    let about_version: Vec<Key> = about_version.map(|(key, _)| key.clone()).collect();
    let versions = match about_version.is_empty() {
        true => Vec::new(),
        false => transaction.mod_versions(&about_version).await?,
    };
    let mut versions = versions.into_iter();
    for (index, ((key, expected), value)) in checks.iter().zip(found).enumerate() {
        let version = if expected.is_about_version() { versions.next().flatten() } else { None };
        if !expected.holds(value.as_ref(), version) {
            let there = match (expected, &value) {
                (Expected::Changed(..), _) => version.unwrap_or_default().to_string(),
                (_, Some(value)) => serde_json::to_string(value).unwrap_or_default(),
                (_, None) => "null".to_owned(),
            };
            let what = if let Expected::Changed(..) = expected { "mod_version " } else { "" };
            let detail = format!("checks[{index}]: key {key} has {what}{there}");
            let failure = Failure::new(ErrorCode::CheckFailed, detail);
            let failure = failure.with("check", index).with("actual", there);
            return Err(failure.with("key", serde_json::to_string(key).unwrap_or_default()).into());
        }
    }
    Ok(())
}

impl Gateway {
    /// Commits a transaction, once; conflicts are settled here, by running it again.
    pub(crate) async fn execute(
        &self,
        requester: &Requester,
        plan: &Plan,
        named: Option<&Named>,
    ) -> Result<TransactionAnswer, Failure> {
        let is_unknown = requester.is_unknown();
        if is_unknown {
            // Whatever the users are, some requests are refused.
            plan.may_be_done_by(&Requester::unlimited(Caller::Anonymous))?;
        } else {
            plan.may_be_done_by(requester)?;
        }
        let (database, within) = (self.database(), self.deadline());
        // Before that, nobody can say that nothing was committed under the name.
        let is_looked_up = AtomicBool::new(false);
        let first_read = if named.is_some() { FirstRead::Latest } else { plan.first_read() };
        // What a blind write does not need is boxed: every request moves this future several times.
        let committed = database.run_from(first_read, within, async |transaction: Transaction| {
            is_looked_up.store(false, Ordering::Relaxed);
            if requester.reads_system_keys() {
                transaction.read_system_keys();
            }
            if let Some(named) = named {
                if let Some(earlier) = Box::pin(named.earlier(&transaction)).await? {
                    self.context().runtime().mark("gateway.outcome_given_again");
                    return Ok((None, earlier));
                }
                is_looked_up.store(true, Ordering::Relaxed);
            }
            if !plan.checks.is_empty() {
                Box::pin(check(&transaction, &plan.checks)).await?;
            }
            let reads = if plan.reads.is_empty() {
                Vec::new()
            } else {
                Box::pin(read(&transaction, &plan.reads)).await?
            };
            self.check_leases(&transaction, &plan.actions).await?;
            change(&transaction, &plan.actions)?;
            if is_unknown {
                plan.may_be_done_by(&self.anonymous_requester(within).await?)?;
            }
            let version = if plan.actions.is_empty() {
                transaction.read_version().await?
            } else {
                Default::default()
            };
            if let Some(named) = named {
                named.note(&transaction, &reads)?;
            }
            let answer = TransactionAnswer { version, versionstamp: None, reads };
            Ok::<_, Stop>((Some(transaction), answer))
        });
        let committed = committed.await.map_err(Failure::from);
        let (transaction, mut answer) = committed.map_err(|failure| {
            let is_told =
                named.is_none() || is_settled(is_looked_up.load(Ordering::Relaxed), &failure);
            if !is_told {
                return untold(failure);
            }
            // The whole transaction is in this request.
            if failure.0.retry == Some(Retry::BeginAgain) {
                return Failure::from((*failure.0).but_retry(Retry::SameRequest));
            }
            failure
        })?;
        if let Some(stamp) = transaction.and_then(|transaction| transaction.versionstamp()) {
            answer.version = stamp.version;
            answer.versionstamp = Some(stamp);
        }
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_without_a_version_passes_no_check_of_it() {
        let (unchanged, value) =
            (|version| Expected::Changed(Comparison::Equal, version), "v".into());
        assert!(unchanged(Version(7)).holds(Some(&value), Some(Version(7))));
        assert!(!unchanged(Version(7)).holds(Some(&value), Some(Version(8))));
        assert!(unchanged(Version::ZERO).holds(None, None), "there is no such key");
        assert!(!unchanged(Version::ZERO).holds(Some(&value), None));
    }

    #[test]
    fn requests_of_the_wrong_form_name_the_field() {
        let reading = |json: &str| serde_json::from_str::<Reading>(json).expect("of this form");
        for json in [
            "{}",
            r#"{"key": "a", "from": "b"}"#,
            r#"{"key": "a", "limit": 1}"#,
            r#"{"prefix": "a", "to": "b"}"#,
            r#"{"from": "a", "limit": 0}"#,
            r#"{"from": "a", "limit": 10001}"#,
        ] {
            let failure = wanted(reading(json), "reads[3]").expect_err(json);
            assert_eq!(
                failure.0.facts.get("field").map(String::as_str),
                Some("reads[3]"),
                "{json}"
            );
        }
        let checking = |json: &str| serde_json::from_str::<Checking>(json).expect("of this form");
        for json in [
            r#"{"key": "a"}"#,
            r#"{"key": "a", "value": "1", "absent": true}"#,
            r#"{"key": "a", "value": "1", "mod_version": 7}"#,
            r#"{"key": "a", "absent": true, "op": "<"}"#,
        ] {
            assert!(Plan::new(vec![checking(json)], vec![], vec![]).is_err(), "{json}");
        }
        let many = vec![reading(r#"{"key": "a"}"#); PARTS + 1];
        let failure = Plan::new(vec![], many, vec![]).expect_err("too many");
        assert_eq!(failure.0.code, ErrorCode::LimitExceeded);
    }
}
