//! Writes of one key or range.
//!
//! The tuples given to [`IdempotencyKey::new`] are a stored format and must not change.

use bytes::Bytes;
use plinth_api::gateway::{Action, AtomicName, AtomicRequest, Operand};
use plinth_api::leases::{KeyLease, LeaseId, Ttl};
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::{Key, KeyRange};
use serde::Serialize;
use serde_json::json;

use super::input::{Input, Parse, ordered};
use super::path::user_value;
use crate::request::{Expected, IdempotencyKey, Plan, bounded, fingerprinted};

/// The `Idempotency-Key` header.
pub(crate) struct IdempotencyHeader(pub(crate) Option<String>);

impl Parse for IdempotencyHeader {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        Ok(IdempotencyHeader(input.idempotency_key()?.map(str::to_owned)))
    }
}

/// The head of a `PUT` of a key.
pub(crate) struct Put {
    key: Key,
    checks: Vec<(Key, Expected)>,
    ttl: Option<Ttl>,
    lease: Option<LeaseId>,
    keep_lease: bool,
    returning: bool,
    id: IdempotencyHeader,
}

impl Parse for Put {
    fn parse(input: &mut Input<'_>) -> Result<Put, Failure> {
        let key = input.key()?;
        let (ttl, lease) = (input.value("ttl")?, input.value("lease")?);
        let (keep_lease, returning) = (input.flag("keep_lease")?, input.flag("returning")?);
        let checks = input.conditions(&key)?;
        Ok(Put { key, checks, ttl, lease, keep_lease, returning, id: Parse::parse(input)? })
    }
}

impl Put {
    pub(crate) fn with_body(self, body: Bytes) -> Result<(Plan, Option<IdempotencyKey>), Failure> {
        let Put { key, checks, ttl, lease, keep_lease, returning, id: IdempotencyHeader(id) } =
            self;
        let value = user_value(body)?;
        let put =
            ("put", &key, &value, checks.iter().any(|(_, expected)| *expected == Expected::Absent));
        let id = match (ttl, lease) {
            (None, None) => IdempotencyKey::new(id.as_deref(), &put)?,
            _ => IdempotencyKey::new(id.as_deref(), &(put, ttl, lease))?,
        };
        let id = IdempotencyKey::with_option(id, "keep_lease", keep_lease);
        let action = match (ttl, lease, keep_lease) {
            (None, None, false) => Action::Set(key, value),
            (None, None, true) => Action::SetLeased(key, value, KeyLease::Kept),
            (Some(ttl), None, false) => {
                Action::SetLeased(key, value, KeyLease::New { id: None, ttl })
            }
            (None, Some(lease), false) => Action::SetLeased(key, value, KeyLease::Granted(lease)),
            _ => return Err(invalid("ttl", "give either ttl or lease or keep_lease")),
        };
        Ok(with_returning(Plan::write(checks, action), id, returning))
    }
}

fn with_returning(
    plan: Plan,
    id: Option<IdempotencyKey>,
    returning: bool,
) -> (Plan, Option<IdempotencyKey>) {
    (Plan { returning, ..plan }, IdempotencyKey::with_option(id, "returning", returning))
}

/// The head of `POST /v1/keys/{key}/atomic`.
pub(crate) struct Atomic {
    key: Key,
    checks: Vec<(Key, Expected)>,
    returning: bool,
    id: IdempotencyHeader,
}

/// `None` if the path does not end in `/atomic`.
impl Parse for Option<Atomic> {
    fn parse(input: &mut Input<'_>) -> Result<Self, Failure> {
        let Some(key) = input.suffixed_key("atomic")? else {
            // The request fails for its method, whatever its parameters.
            input.parameters.clear();
            return Ok(None);
        };
        let returning = input.flag("returning")?;
        Ok(Some(Atomic {
            checks: input.conditions(&key)?,
            key,
            returning,
            id: Parse::parse(input)?,
        }))
    }
}

/// An atomic operation in the form that is fingerprinted.
#[derive(Serialize)]
struct Operation {
    op: serde_json::Value,
    operand: Operand,
    offset: u32,
}

impl Atomic {
    pub(crate) fn with_body(
        self,
        request: AtomicRequest,
    ) -> Result<(Plan, Option<IdempotencyKey>), Failure> {
        let Atomic { key, checks, returning, id: IdempotencyHeader(id) } = self;
        let AtomicRequest { op, operand, offset, text } = &request;
        if *text && *op != AtomicName::SetVersionstampedKey {
            return Err(invalid("text", "text applies only to set_versionstamped_key"));
        }
        let offset = offset.unwrap_or(0);
        if offset != 0
            && !matches!(op, AtomicName::SetVersionstampedKey | AtomicName::SetVersionstampedValue)
        {
            return Err(invalid("offset", "offset applies only to versionstamped operations"));
        }
        if *op == AtomicName::SetVersionstampedKey && !checks.is_empty() {
            return Err(invalid(
                "op",
                "set_versionstamped_key takes no If-Match or If-None-Match: its key is not known before the commit",
            ));
        }

        // Stored fingerprints spell these two names without `set_`.
        let op = match op {
            AtomicName::SetVersionstampedKey => json!("versionstamped_key"),
            AtomicName::SetVersionstampedValue => json!("versionstamped_value"),
            other => json!(other),
        };
        let id = IdempotencyKey::new(
            id.as_deref(),
            &("atomic", &key, Operation { op, operand: fingerprinted(operand), offset }),
        )?;
        let id = IdempotencyKey::with_option(id, "text", *text);
        let plan = Plan::of_changes(checks, vec![request.into_change(key)])?;
        Ok(with_returning(plan, id, returning))
    }
}

/// A `DELETE` of a key or range.
pub(crate) enum Delete {
    Apply(Plan, Option<IdempotencyKey>),
    DryRun(KeyRange),
}

impl Parse for Delete {
    fn parse(input: &mut Input<'_>) -> Result<Delete, Failure> {
        let id = input.idempotency_key()?;
        let is_dry_run = input.encoded_key().is_none() && input.flag("dry_run")?;
        input.skip_unset(&["returning"]);
        let returning = !is_dry_run && input.flag("returning")?;
        let apply = |plan, id| {
            let (plan, id) = with_returning(plan, id, returning);
            Delete::Apply(plan, id)
        };

        // The fingerprint contains `key_b64` as it was spelled.
        let spelling = input.parameters.iter().find(|(name, _)| name == b"key_b64");
        let spelling = spelling.map(|(_, text)| String::from_utf8_lossy(text).into_owned());
        if let Some(key) = input.optional_key()? {
            let names_subtree = |name: &[u8]| matches!(name, b"prefix" | b"recurse" | b"recursive");
            if let Some((name, _)) = input.parameters.iter().find(|(name, _)| names_subtree(name)) {
                let detail = "this request deletes one key; to delete a prefix, send DELETE /v1/keys?prefix=PREFIX";
                return Err(invalid(&String::from_utf8_lossy(name), detail));
            }
            if is_dry_run {
                return Ok(Delete::DryRun(KeyRange::single(&key)));
            }
            let id = match spelling {
                Some(text) => IdempotencyKey::new(id, &("delete", text, ()))?,
                None => IdempotencyKey::new(id, &("delete", &key))?,
            };
            return Ok(apply(Plan::write(input.conditions(&key)?, Action::Clear(key)), id));
        }
        let range = deleted_range(input)?;
        if is_dry_run {
            return Ok(Delete::DryRun(range));
        }
        let id = IdempotencyKey::new(id, &("delete", (), &range))?;
        Ok(apply(Plan::write(Vec::new(), Action::ClearRange(range)), id))
    }
}

/// Consumes `prefix`, `from` and `to`. Unlike a read, a deletion without a prefix has no default for a missing bound.
fn deleted_range(input: &mut Input<'_>) -> Result<KeyRange, Failure> {
    match ["prefix", "from", "to"].map(|name| input.bytes(name).map(Key::from)) {
        // An unset variable in a script must not delete everything.
        [Some(prefix), ..] if prefix.0.is_empty() => {
            Err(invalid("prefix", "the prefix is empty; to delete all keys, send from=&to=%FF"))
        }
        [Some(_), Some(from), _] if from.0.is_empty() => {
            Err(invalid("from", "from is empty; omit it to delete from the start of the prefix"))
        }
        [prefix @ Some(_), from, to] => ordered(bounded(prefix, from, to)),
        [None, Some(from), Some(to)] if from.0.is_empty() && !to.is_system() => Err(invalid(
            "from",
            "from is empty, which would delete every key below to; if you mean that, send the mutation clear_range",
        )),
        [None, from @ Some(_), to @ Some(_)] => ordered(bounded(None, from, to)),
        [None, ..] => Err(invalid(
            "from",
            "name the keys to delete: a prefix, both from and to, or one key_b64",
        )),
    }
}
