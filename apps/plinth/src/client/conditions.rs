//! The conditions of `put` and `delete`, as checks of a transaction.

use plinth_api::ErrorCode;
use plinth_api::gateway::{Checking, Operand};
use plinth_types::{Key, Value};

use super::arguments::bytes_of;
use super::stop::Stop;
use crate::cli::{ConditionArgs, KeyArgs};

/// Returns a check of `key` that has no condition yet.
fn check_of(key: &Key) -> Checking {
    Checking { key: key.clone(), value: None, mod_version: None, op: None, absent: None }
}

/// Returns a check that the key is absent, or that it exists.
pub(super) fn is_absent(key: &Key, absent: bool) -> Checking {
    Checking { absent: Some(absent), ..check_of(key) }
}

pub(super) fn has_value(key: &Key, value: Value) -> Checking {
    Checking { value: Some(Operand::Bytes(value)), ..check_of(key) }
}

/// Returns the checks that the flags ask for.
pub(super) fn checks(
    key: &Key,
    conditions: &ConditionArgs,
    common: &KeyArgs,
) -> Result<Vec<Checking>, Stop> {
    let mut checks = Vec::new();
    if let Some(value) = &conditions.if_value {
        checks.push(has_value(key, Value::from(bytes_of(value, common)?)));
    }
    if conditions.if_version.is_some() {
        checks.push(Checking { mod_version: conditions.if_version, ..check_of(key) });
    }
    Ok(checks)
}

/// Rewords a failed check, whose index means nothing to someone who passed a flag.
pub(super) fn explain(mut stop: Stop) -> Stop {
    if let Stop::Refused(refused) = &mut stop
        && refused.is(ErrorCode::CheckFailed)
        && let Some((_, actual)) = refused.message.split_once("]: ")
    {
        refused.message = format!("the condition does not hold, so nothing was changed: {actual}");
    }
    stop
}
