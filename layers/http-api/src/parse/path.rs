//! Keys and values in requests. A key is any bytes, decoded once from the raw path or from `key_b64`.

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key, LARGE_VALUE_LIMIT, Value};

use super::input::Input;

impl<'a> Input<'a> {
    /// Splits `/v1/transactions/{id}/…` into the encoded id and the rest. Other paths have an empty id.
    pub(super) fn split_path(&self) -> (&'a str, &'a str) {
        let path = self.parts.uri.path().strip_prefix("/v1/").unwrap_or_default();
        match path.strip_prefix("transactions/") {
            Some(rest) => rest.split_once('/').unwrap_or((rest, "")),
            None => ("", path),
        }
    }

    pub(super) fn encoded_key(&self) -> Option<&'a str> {
        self.split_path().1.strip_prefix("keys/").filter(|raw| !raw.is_empty())
    }

    pub(super) fn optional_key(&mut self) -> Result<Option<Key>, Failure> {
        self.key_from(self.encoded_key())
    }

    pub(super) fn key(&mut self) -> Result<Key, Failure> {
        self.optional_key()?.ok_or_else(|| {
            invalid("name a key: /v1/keys/{key}, or /v1/keys?key_b64= for any bytes")
        })
    }

    /// Returns the key of `/v1/keys/{key}/{suffix}` or `/v1/keys/{suffix}?key_b64=`, or `None` for other paths. A key
    /// that itself ends in the suffix has an escaped slash, as in `%2Fwatch`.
    pub(super) fn suffixed_key(&mut self, suffix: &str) -> Result<Option<Key>, Failure> {
        match self.encoded_key().and_then(|raw| raw.strip_suffix(suffix)) {
            Some(raw) if raw.is_empty() || raw.ends_with('/') => {
                self.key_from(raw.strip_suffix('/'))
            }
            _ => Ok(None),
        }
    }

    fn key_from(&mut self, in_path: Option<&str>) -> Result<Option<Key>, Failure> {
        let bytes = match (in_path, self.base64("key_b64")?) {
            (Some(_), Some(_)) => {
                return Err(invalid("name the key once: in the path, or as key_b64"));
            }
            (Some(raw), None) => percent_decode_str(raw).collect(),
            (None, Some(bytes)) => bytes,
            (None, None) => return Ok(None),
        };
        if bytes.len() > KEY_LIMIT {
            return Err(over("key", bytes.len(), KEY_LIMIT));
        }
        Ok(Some(Key::from(bytes)))
    }
}

/// Refuses a value that is too large.
pub(crate) fn user_value(body: Bytes) -> Result<Value, Failure> {
    if body.len() > LARGE_VALUE_LIMIT {
        return Err(over("value", body.len(), LARGE_VALUE_LIMIT));
    }
    Ok(Value(body))
}

fn invalid(detail: &str) -> Failure {
    Failure::new(ErrorCode::InvalidRequest, detail)
}

fn over(what: &str, size: usize, limit: usize) -> Failure {
    let detail = format!("the {what} has {size} bytes; the limit is {limit}: split it");
    Failure::new(ErrorCode::LimitExceeded, detail)
        .with("limit_bytes", limit)
        .with("actual_bytes", size)
}
