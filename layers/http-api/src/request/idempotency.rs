//! Idempotency keys, and the fingerprints that tell a retry from a different request.

use plinth_access::errors::failed;
use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Operand, TransactionRequest};
use plinth_api::leases::LeaseId;
use plinth_data::IdempotencyId;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

/// A caller's idempotency key with the fingerprint of its request.
pub(crate) struct IdempotencyKey {
    pub(crate) id: IdempotencyId,
    pub(crate) fingerprint: String,
}

impl IdempotencyKey {
    /// Fingerprints `request` if the caller sent an id. Fingerprints are stored, so every release must serialize a
    /// request identically.
    pub(crate) fn new(id: Option<&str>, request: &impl Serialize) -> Result<Option<Self>, Failure> {
        let Some(id) = id else { return Ok(None) };
        let id = IdempotencyId::new(id).map_err(failed)?;
        Ok(Some(IdempotencyKey { id, fingerprint: fingerprint(request)? }))
    }

    /// Adds an option to the fingerprint. That of a request without the option stays the same.
    pub(crate) fn with_option(key: Option<Self>, name: &str, is_set: bool) -> Option<Self> {
        let mut key = key?;
        if is_set {
            key.fingerprint = hex::encode(Sha256::digest(key.fingerprint + name));
        }
        Some(key)
    }

    /// Takes the id out of a one-shot transaction, so that the fingerprint is the same wherever the id was sent.
    pub(crate) fn of_transaction(
        request: &mut TransactionRequest,
        header: Option<&str>,
    ) -> Result<Option<Self>, Failure> {
        let body = request.idempotency_id.take();
        let Some(id) = single_id(body.as_deref(), header)? else { return Ok(None) };

        let mut request = request.clone();
        let checked = request.checks.iter_mut().filter_map(|check| check.value.as_mut());
        for operand in checked.chain(request.mutations.iter_mut().filter_map(operand_of)) {
            *operand = fingerprinted(operand);
        }
        Self::new(Some(id), &request)
    }

    /// Returns the key of an interactive transaction's commit.
    pub(crate) fn of_commit(
        transaction: &str,
        body: Option<&str>,
        header: Option<&str>,
    ) -> Result<Option<Self>, Failure> {
        Self::new(single_id(body, header)?, &("commit", transaction))
    }

    /// Derives the id of the lease that the request grants, so that each retry reports the same one.
    pub(crate) fn lease(&self) -> LeaseId {
        let digest = Sha256::digest([self.id.as_bytes(), self.fingerprint.as_bytes()].concat());
        let id = digest.first_chunk().map_or(0, |id| u128::from_be_bytes(*id));
        LeaseId(id)
    }
}

/// Returns an operand as fingerprints have it: bytes that spell text are text, however they were sent.
pub(crate) fn fingerprinted(operand: &Operand) -> Operand {
    match operand {
        Operand::Bytes(bytes) => Operand::Text(bytes.clone()),
        other => other.clone(),
    }
}

fn operand_of(change: &mut Change) -> Option<&mut Operand> {
    match change {
        Change::Add(operating)
        | Change::Min(operating)
        | Change::Max(operating)
        | Change::And(operating)
        | Change::Or(operating)
        | Change::Xor(operating)
        | Change::AppendIfFits(operating)
        | Change::CompareAndClear(operating) => Some(&mut operating.operand),
        Change::Set(_)
        | Change::Clear(_)
        | Change::ClearRange(_)
        | Change::SetVersionstampedKey(_)
        | Change::SetVersionstampedValue(_) => None,
    }
}

fn fingerprint(request: &impl Serialize) -> Result<String, Failure> {
    let request = serde_json::to_vec(request)
        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    Ok(hex::encode(Sha256::digest(&request)))
}

fn single_id<'a>(
    body: Option<&'a str>,
    header: Option<&'a str>,
) -> Result<Option<&'a str>, Failure> {
    match (body, header) {
        (Some(body), Some(header)) if body != header => {
            Err(invalid("idempotency_id", "idempotency_id and the Idempotency-Key header differ"))
        }
        (body, header) => Ok(body.or(header)),
    }
}

#[cfg(test)]
mod tests {
    use plinth_api::gateway::Reading;

    use super::*;

    #[test]
    fn the_fingerprint_covers_the_request_but_not_its_id() {
        let print = |id: Option<&str>, header, key: &str| {
            let mut request = TransactionRequest {
                reads: vec![Reading { key: Some(key.into()), ..Reading::default() }],
                idempotency_id: id.map(str::to_owned),
                ..TransactionRequest::default()
            };
            IdempotencyKey::of_transaction(&mut request, header)
                .map(|key| key.map(|key| key.fingerprint))
        };
        let by_body = print(Some("i"), None, "a").unwrap();
        assert_eq!(by_body, print(None, Some("i"), "a").unwrap());
        assert_ne!(by_body, print(Some("i"), None, "b").unwrap());
        assert_eq!(print(None, None, "a").unwrap(), None);
        assert!(print(Some("i"), Some("j"), "a").is_err());
        assert!(print(Some(""), None, "a").is_err());
    }

    #[test]
    fn a_versionstamp_matches_its_stored_record_with_or_without_an_offset() {
        let json = |offset: &str| {
            let stamp =
                format!(r#"{{"set_versionstamped_value":{{"key":"k","value":"v"{offset}}}}}"#);
            format!(r#"{{"checks":[],"reads":[],"mutations":[{stamp}]}}"#)
        };
        for offset in ["", r#","offset":0"#] {
            let mut request = serde_json::from_str(&json(offset)).unwrap();
            let key = IdempotencyKey::of_transaction(&mut request, Some("i")).unwrap().unwrap();
            assert_eq!(key.fingerprint, hex::encode(Sha256::digest(json(offset))), "{offset}");
        }
    }

    #[test]
    fn an_operand_in_base64_matches_the_records_of_every_release() {
        let json = |operand: &str| {
            let (check, xor) = (
                format!(r#"{{"key":"k","value":{operand}}}"#),
                format!(r#"{{"xor":{{"key":"k","operand":{operand}}}}}"#),
            );
            format!(r#"{{"checks":[{check}],"reads":[],"mutations":[{xor}]}}"#)
        };
        for (sent, stored) in
            [(r#"{"b64":"MTA="}"#, r#""10""#), (r#""\u0001""#, r#"{"b64":"AQ=="}"#)]
        {
            let mut request = serde_json::from_str(&json(sent)).unwrap();
            let key = IdempotencyKey::of_transaction(&mut request, Some("i")).unwrap().unwrap();
            assert_eq!(key.fingerprint, hex::encode(Sha256::digest(json(stored))));
            assert_eq!(request, serde_json::from_str(&json(sent)).unwrap());
        }
    }

    #[test]
    fn the_key_of_a_commit_stands_for_its_transaction() {
        let print = |id, body, header| {
            IdempotencyKey::of_commit(id, body, header).unwrap().unwrap().fingerprint
        };
        assert_eq!(print("t", Some("i"), None), print("t", None, Some("i")));
        assert_ne!(print("t", Some("i"), None), print("u", Some("i"), None));
    }
}
