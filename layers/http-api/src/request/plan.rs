//! The checks, reads and mutations of one request.

use plinth_access::activity::{Access, Subject};
use plinth_api::ErrorCode;
use plinth_api::gateway::{
    Action, Change, Checking, Comparison, Operand, Operating, Reading, Setting, Stamping,
};
use plinth_api::leases::KeyLease;
use plinth_data::FirstRead;
use plinth_data::errors::invalid;
use plinth_data::probes::Probes;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange, LARGE_VALUE_LIMIT, RangeSet};

use super::condition::Expected;
use super::listing::{ANSWER_BYTES, DEFAULT_ROWS, MAX_ROWS, bounded, max_bytes};

/// The limit on the checks, reads and mutations of one request.
const PARTS: usize = 10_000;
/// The limit on the bytes that one request reads. Single keys are read whole, as is the first row of each range.
pub(crate) const READ_BYTES: usize = 16 << 20;

/// A read of one key or range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadSpec {
    Key(Key),
    Range { range: KeyRange, limit: u32, reverse: bool },
}

impl ReadSpec {
    pub(crate) fn key(&self) -> Option<&Key> {
        match self {
            ReadSpec::Key(key) => Some(key),
            ReadSpec::Range { .. } => None,
        }
    }
}

/// A validated transaction, or one step of an interactive transaction.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) checks: Vec<(Key, Expected)>,
    pub(crate) reads: Vec<ReadSpec>,
    pub(crate) actions: Vec<Action>,
    /// True if the request has a versionstamp without an offset.
    pub(crate) lacks_offset: bool,
    /// True if the response reports the effect of each mutation.
    pub(crate) returning: bool,
}

impl Plan {
    pub(crate) fn new(
        checks: Vec<Checking>,
        reads: Vec<Reading>,
        mutations: Vec<Change>,
    ) -> Result<Plan, Failure> {
        let parts = checks.len() + reads.len() + mutations.len();
        if parts > PARTS {
            let detail = format!(
                "the transaction has {parts} checks, reads and mutations; the limit is {PARTS}: split it"
            );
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
        let reads = reads
            .into_iter()
            .enumerate()
            .map(|(index, read)| read_spec(read, &format!("reads[{index}]")));
        let reads = reads.collect::<Result<_, Failure>>()?;
        Ok(Plan { reads, ..Plan::of_changes(checks, mutations)? })
    }

    /// Returns a plan without reads.
    pub(crate) fn of_changes(
        checks: Vec<(Key, Expected)>,
        changes: Vec<Change>,
    ) -> Result<Plan, Failure> {
        for (index, change) in changes.iter().enumerate() {
            if let Some(fault) = fault_of(change) {
                let field = format!("mutations[{index}]");
                return Err(invalid(&field, format!("{field}: {fault}")));
            }
        }

        let lacks_offset = changes.iter().any(|change| match change {
            Change::SetVersionstampedKey(stamping) | Change::SetVersionstampedValue(stamping) => {
                stamping.offset.is_none() && !stamping.text
            }
            _ => false,
        });
        let actions: Vec<Action> = changes.into_iter().map(Action::from).collect();
        check_kept_leases(&actions)?;
        Ok(Plan { checks, reads: Vec::new(), actions, lacks_offset, returning: false })
    }

    /// Returns a plan with one mutation, applied only if `checks` hold.
    pub(crate) fn write(checks: Vec<(Key, Expected)>, action: Action) -> Plan {
        let actions = vec![action];
        Plan { checks, reads: Vec::new(), actions, lacks_offset: false, returning: false }
    }

    /// Returns true if any mutation is an atomic operation.
    pub(crate) fn has_atomics(&self) -> bool {
        self.actions.iter().any(|action| matches!(action, Action::Atomic(..)))
    }

    /// Returns the number of leases that the plan grants.
    pub(crate) fn grants(&self) -> usize {
        let grants =
            |action: &&Action| matches!(action, Action::SetLeased(.., KeyLease::New { .. }));
        self.actions.iter().filter(grants).count()
    }

    /// Returns every range whose contents the response can reveal. A check reveals its key, and so do some atomic operations.
    pub(crate) fn read_ranges(&self) -> impl Iterator<Item = KeyRange> {
        let checks = self.checks.iter().map(|(key, _)| KeyRange::single(key));
        let probed = probed_keys(&self.actions).map(KeyRange::single);
        let returned = self.actions.iter().filter(move |action| self.reads_before(action));
        checks.chain(probed).chain(returned.map(changed)).chain(self.reads.iter().map(|read| {
            match read {
                ReadSpec::Key(key) => KeyRange::single(key),
                ReadSpec::Range { range, .. } => range.clone(),
            }
        }))
    }

    /// Returns true if the keys of a mutation are read, for its result or to keep a lease.
    fn reads_before(&self, action: &Action) -> bool {
        match action {
            Action::SetLeased(.., KeyLease::Kept) => true,
            Action::StampedKey(..) | Action::StampedTextKey(..) => false,
            _ => self.returning,
        }
    }

    /// Returns every range that the mutations can change.
    pub(crate) fn write_ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.actions.iter().map(changed)
    }

    /// Returns the mutations and the reads, as `/v1/top` counts them.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = (Access, Subject)> {
        let writes = self.actions.iter().map(|action| match written_key(action) {
            Some(key) => Subject::key(key),
            None => Subject::range(&changed(action)),
        });
        let reads = self.reads.iter().map(|read| match read {
            ReadSpec::Key(key) => Subject::key(key),
            ReadSpec::Range { range, .. } => Subject::range(range),
        });
        writes.map(|it| (Access::Write, it)).chain(reads.map(|it| (Access::Read, it)))
    }

    /// Returns the bytes of the mutations' keys and values.
    pub(crate) fn written_bytes(&self) -> usize {
        self.actions.iter().map(size).sum()
    }

    /// Returns the most bytes of keys and values in the response.
    pub(crate) fn max_bytes(&self) -> usize {
        let keys = self.reads.iter().filter(|read| read.key().is_some()).count();
        keys.saturating_mul(LARGE_VALUE_LIMIT).min(READ_BYTES) + max_range_bytes(&self.reads)
    }

    /// Allows a cached read version if the commit checks everything that the response depends on.
    pub(crate) fn first_read(&self) -> FirstRead {
        let has_lease = self.actions.iter().any(|action| matches!(action, Action::SetLeased(..)));
        let reads_keys = self.checks.len() + self.reads.len() > 0
            && self.reads.iter().all(|read| read.key().is_some());
        let is_checked =
            reads_keys && !self.actions.is_empty() && !has_lease && !self.has_atomics();
        if is_checked && !self.returning { FirstRead::Cached } else { FirstRead::Latest }
    }
}

/// Returns the most bytes of keys and values that the ranges among `reads` return.
pub(crate) fn max_range_bytes(reads: &[ReadSpec]) -> usize {
    let share = ANSWER_BYTES / reads.len().max(1);
    let sizes = reads.iter().map(|read| match read {
        ReadSpec::Key(_) => 0,
        // A range ends with the row that reaches its share.
        ReadSpec::Range { limit, .. } => max_bytes(*limit as usize).min(share + max_bytes(1)),
    });
    sizes.fold(0, usize::saturating_add).min(READ_BYTES)
}

/// Returns the keys whose values the actions could find out.
fn probed_keys(actions: &[Action]) -> impl Iterator<Item = &Key> {
    let mut probes = Probes::default();
    actions.iter().filter_map(move |action| {
        let Action::Atomic(key, op, operand) = action else { return None };
        probes.reveals(key, *op, operand).then_some(key)
    })
}

/// Returns the reason why a mutation is invalid, whatever its key holds.
fn fault_of(change: &Change) -> Option<&'static str> {
    match change {
        Change::Set(Setting { ttl: Some(_), lease: Some(_), .. }) => {
            Some("give either ttl or lease")
        }
        Change::Set(Setting { keep_lease: true, ttl, lease, .. })
            if ttl.is_some() || lease.is_some() =>
        {
            Some("keep_lease excludes ttl and lease")
        }
        Change::SetVersionstampedValue(Stamping { text: true, .. }) => {
            Some("text applies only to set_versionstamped_key")
        }
        Change::Add(Operating { operand: Operand::Text(_), .. })
        | Change::Min(Operating { operand: Operand::Text(_), .. })
        | Change::Max(Operating { operand: Operand::Text(_), .. })
        | Change::And(Operating { operand: Operand::Text(_), .. })
        | Change::Or(Operating { operand: Operand::Text(_), .. })
        | Change::Xor(Operating { operand: Operand::Text(_), .. }) => {
            Some(r#"the operand is text: give a number without quotes, or bytes as {"b64": "…"}"#)
        }
        _ => None,
    }
}

fn read_spec(read: Reading, field: &str) -> Result<ReadSpec, Failure> {
    let Reading { key, from, to, prefix, limit, reverse } = read;
    if let Some(key) = key {
        if from.is_some() || to.is_some() || prefix.is_some() || limit.is_some() || reverse {
            return Err(invalid(
                field,
                format!("{field}: key cannot be combined with the fields of a range"),
            ));
        }
        return Ok(ReadSpec::Key(key));
    }
    if prefix.is_none() && from.is_none() && to.is_none() {
        return Err(invalid(field, format!("{field}: name a key, a prefix, or from and to")));
    }
    let range = bounded(prefix, from, to);
    let limit = limit.unwrap_or(DEFAULT_ROWS);
    if !(1..=MAX_ROWS).contains(&limit) {
        return Err(invalid(field, format!("{field}: limit must be 1 to {MAX_ROWS}, not {limit}")));
    }
    Ok(ReadSpec::Range { range, limit, reverse })
}

/// Refuses `keep_lease` for a key that an earlier mutation of the request changes. Leases are read
/// before the first mutation, so the key would get back the one that it has just lost.
fn check_kept_leases(actions: &[Action]) -> Result<(), Failure> {
    let keeps_lease = |action: &Action| matches!(action, Action::SetLeased(.., KeyLease::Kept));
    if !actions.iter().any(keeps_lease) {
        return Ok(());
    }

    let mut written = RangeSet::default();
    for (index, action) in actions.iter().enumerate() {
        match action {
            Action::SetLeased(key, _, KeyLease::Kept) if written.contains(key) => {
                let field = format!("mutations[{index}]");
                let detail = format!(
                    "{field}: keep_lease follows another mutation of the key {key}; write the key only once"
                );
                return Err(invalid(&field, detail));
            }
            Action::SetLeased(.., KeyLease::Kept)
            | Action::StampedKey(..)
            | Action::StampedTextKey(..) => {}
            _ => written.insert(&changed(action)),
        }
    }
    Ok(())
}

/// Returns the key of a mutation, unless it has a range or its key is not known before the commit.
pub(crate) fn written_key(action: &Action) -> Option<&Key> {
    match action {
        Action::Set(key, _)
        | Action::SetLeased(key, ..)
        | Action::Clear(key)
        | Action::Atomic(key, ..)
        | Action::StampedValue(key, ..) => Some(key),
        Action::StampedKey(..) | Action::StampedTextKey(..) | Action::ClearRange(_) => None,
    }
}

fn changed(action: &Action) -> KeyRange {
    match action {
        Action::Set(key, _)
        | Action::SetLeased(key, _, _)
        | Action::Clear(key)
        | Action::Atomic(key, _, _)
        | Action::StampedValue(key, _, _) => KeyRange::single(key),
        // The stamp may be any bytes, and only what stands before it is known.
        Action::StampedKey(key, offset, _) | Action::StampedTextKey(key, offset, _) => {
            let before = key.as_bytes().get(..*offset).unwrap_or(key.as_bytes());
            KeyRange::of_prefix(&Key::from(before))
        }
        Action::ClearRange(range) => range.clone(),
    }
}

fn size(action: &Action) -> usize {
    match action {
        Action::Set(key, value)
        | Action::SetLeased(key, value, _)
        | Action::Atomic(key, _, value)
        | Action::StampedKey(key, _, value)
        | Action::StampedTextKey(key, _, value)
        | Action::StampedValue(key, value, _) => key.0.len() + value.0.len(),
        Action::Clear(key) => key.0.len(),
        Action::ClearRange(range) => {
            range.from.0.len() + range.to.as_ref().map_or(0, |to| to.0.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_versionstamp_without_an_offset_is_appended() {
        let json = r#"[{"set_versionstamped_key": {"key": "a/", "value": "v"}},
                       {"set_versionstamped_value": {"key": "b", "value": "v"}}]"#;
        let plan = Plan::new(vec![], vec![], serde_json::from_str(json).unwrap()).unwrap();
        let expected = [
            Action::StampedKey("a/\0\0\0\0\0\0\0\0\0\0".into(), 2, "v".into()),
            Action::StampedValue("b".into(), "v\0\0\0\0\0\0\0\0\0\0".into(), 1),
        ];
        assert_eq!(plan.actions, expected);
    }

    #[test]
    fn requests_of_the_wrong_form_name_the_field() {
        let reading = |json: &str| serde_json::from_str::<Reading>(json).expect("of this form");
        for json in [
            "{}",
            r#"{"key": "a", "from": "b"}"#,
            r#"{"key": "a", "limit": 1}"#,
            r#"{"from": "a", "limit": 0}"#,
            r#"{"from": "a", "limit": 10001}"#,
        ] {
            let failure = read_spec(reading(json), "reads[3]").expect_err(json);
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

    #[test]
    fn arithmetic_takes_numbers_and_base64_but_no_text() {
        let plan = |op: &str, operand: &str| {
            let json = format!(r#"[{{"{op}": {{"key": "k", "operand": {operand}}}}}]"#);
            Plan::new(vec![], vec![], serde_json::from_str(&json).unwrap())
        };
        for op in ["add", "min", "max", "and", "or", "xor"] {
            assert!(plan(op, "10").is_ok() && plan(op, r#"{"b64": "MTA="}"#).is_ok(), "{op}");
            for text in [r#""10""#, r#""""#, r#""ten""#] {
                assert_eq!(plan(op, text).expect_err(op).0.facts["field"], "mutations[0]");
            }
        }
        assert!(plan("append_if_fits", r#""10""#).is_ok());
    }

    #[test]
    fn operations_that_can_reveal_a_value_count_as_reads() {
        let reads = |op: &str, operand: &str, times: usize| {
            let json = format!(r#"{{"{op}": {{"key": "k", "operand": {operand}}}}}"#);
            let changes = vec![serde_json::from_str(&json).unwrap(); times];
            Plan::new(vec![], vec![], changes).unwrap().read_ranges().count() > 0
        };
        for op in ["add", "min", "max", "and", "or", "xor"] {
            assert!(!reads(op, "-1000000000000", 1), "{op}");
            assert!(
                reads(op, "700000000000000000", 1) && reads(op, r#"{"b64": "AQ=="}"#, 1),
                "{op}"
            );
        }
        assert!(reads("add", "1000000000000", 2) && reads("compare_and_clear", "0", 1));
        assert!(!reads("append_if_fits", r#""entry""#, 2));
    }

    #[test]
    fn a_stamp_within_a_prefix_counts_as_a_write_outside_it() {
        let stays_inside = |offset| {
            let action = Action::StampedKey("jobs/xxxxxxxxxx".into(), offset, "v".into());
            KeyRange::of_prefix(&"jobs/".into()).covers(&changed(&action))
        };
        assert_eq!([0, 4, 5].map(stays_inside), [false, false, true]);
    }
}
