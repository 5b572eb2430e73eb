//! `If-Match` and `If-None-Match`: writes that are made only where a key has, or has not, what the caller knows.
//!
//! A key's entity tag is the version of its last change. Where that is not known, since it was before the cluster had
//! format level 7 or is the reader's own, it is a hash of the value.

use std::fmt::Write as _;

use http::{HeaderMap, HeaderName, header};
use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_types::{Key, Value, Version};
use sha2::{Digest as _, Sha256};

use crate::execute::{Expected, invalid};

/// Bytes of the hash that a tag has: enough that no two values share one.
const TAG_BYTES: usize = 16;

/// The entity tag of a key with this value, without its quotes.
pub(crate) fn tag(value: &Value, mod_version: Option<Version>) -> String {
    if let Some(version) = mod_version {
        return version.to_string();
    }
    let hash = Sha256::digest(&value.0);
    hash.iter().take(TAG_BYTES).fold(String::with_capacity(2 * TAG_BYTES), |mut tag, byte| {
        // Writing to a string never fails.
        let _ = write!(tag, "{byte:02x}");
        tag
    })
}

/// What a request's headers want of a key before it is changed.
///
/// # Errors
/// A header does not have the syntax that HTTP specifies.
pub(crate) fn conditions(headers: &HeaderMap, key: &Key) -> Result<Vec<(Key, Expected)>, Failure> {
    let wanted = [
        tags(headers, header::IF_MATCH)?.map(|tags| match tags {
            Tags::Any => Expected::Present,
            Tags::These(tags) => Expected::Tagged(tags),
        }),
        tags(headers, header::IF_NONE_MATCH)?.map(|tags| match tags {
            Tags::Any => Expected::Absent,
            Tags::These(tags) => Expected::NotTagged(tags),
        }),
    ];
    Ok(wanted.into_iter().flatten().map(|expected| (key.clone(), expected)).collect())
}

/// Refuses conditions where a request has no one key that they could be about.
///
/// # Errors
/// There is one.
pub(crate) fn no_conditions(headers: &HeaderMap) -> Result<(), Failure> {
    match [header::IF_MATCH, header::IF_NONE_MATCH].iter().find(|name| headers.contains_key(*name))
    {
        Some(name) => Err(invalid(name.as_str(), format!("{name} is for requests about one key"))),
        None => Ok(()),
    }
}

/// A check that does not hold, told as HTTP tells a header's.
pub(crate) fn unmet(failure: Failure) -> Failure {
    if failure.0.code == ErrorCode::CheckFailed {
        return Failure::new(
            ErrorCode::PreconditionFailed,
            "the key is not as If-Match or If-None-Match wants it",
        );
    }
    failure
}

enum Tags {
    Any,
    These(Vec<String>),
}

fn tags(headers: &HeaderMap, name: HeaderName) -> Result<Option<Tags>, Failure> {
    let mut tags = Vec::new();
    let values: Vec<_> = headers.get_all(&name).iter().collect();
    if values.is_empty() {
        return Ok(None);
    }
    for value in values {
        let text = value.to_str().unwrap_or_default().trim();
        if text == "*" {
            return Ok(Some(Tags::Any));
        }
        for tag in text.split(',').map(str::trim) {
            // A proxy that compresses makes a tag weak. The value is the same.
            let strong = tag.strip_prefix("W/").unwrap_or(tag);
            let tag = strong.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
            let Some(tag) = tag else {
                let detail = format!("{name} takes * or entity tags in double quotes");
                return Err(invalid(name.as_str(), detail));
            };
            tags.push(tag.to_owned());
        }
    }
    Ok(Some(Tags::These(tags)))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn of(name: HeaderName, value: &'static str) -> Result<Vec<Expected>, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_static(value));
        let conditions = conditions(&headers, &Key::from_static(b"k"))?;
        Ok(conditions.into_iter().map(|(_, expected)| expected).collect())
    }

    #[test]
    fn headers_are_read_as_http_defines_them() {
        let these = |tags: &[&str]| tags.iter().map(|tag| (*tag).to_owned()).collect::<Vec<_>>();
        assert_eq!(of(header::IF_MATCH, "*").unwrap(), [Expected::Present]);
        assert_eq!(of(header::IF_NONE_MATCH, "*").unwrap(), [Expected::Absent]);
        let tagged = of(header::IF_MATCH, "\"a\", W/\"b\"").unwrap();
        assert_eq!(tagged, [Expected::Tagged(these(&["a", "b"]))]);
        let other = of(header::IF_NONE_MATCH, "\"a\"").unwrap();
        assert_eq!(other, [Expected::NotTagged(these(&["a"]))]);
        for wrong in ["a", "", "\"a", "*, \"a\""] {
            assert!(of(header::IF_MATCH, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_tag_tells_changes_apart() {
        let hash = |value: &'static [u8]| tag(&Value(value.into()), None);
        assert_eq!(hash(b"one"), hash(b"one"));
        assert_ne!(hash(b"one"), hash(b"other"));
        assert_eq!(hash(b"").len(), 32);
        assert_eq!(tag(&"one".into(), Some(Version(7))), "7");
    }
}
