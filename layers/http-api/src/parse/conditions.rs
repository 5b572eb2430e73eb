//! The syntax of `If-Match` and `If-None-Match`.

use http::{HeaderMap, HeaderName, header};
use plinth_data::errors::invalid;
use plinth_service::Failure;

use crate::request::Expected;

/// Parses all values of one of the two headers.
pub(super) fn condition(
    headers: &HeaderMap,
    name: &HeaderName,
) -> Result<Option<Expected>, Failure> {
    let must_match = name == header::IF_MATCH;
    let mut tags = Vec::new();
    for value in headers.get_all(name) {
        let text = value.to_str().unwrap_or_default().trim();
        if text == "*" {
            return Ok(Some(if must_match { Expected::Present } else { Expected::Absent }));
        }
        for tag in text.split(',').map(str::trim) {
            // A compressing proxy weakens the tag, although the value is the same.
            let strong = tag.strip_prefix("W/").unwrap_or(tag);
            let Some(tag) = strong.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')) else {
                return Err(invalid(
                    name.as_str(),
                    format!("{name} takes * or entity tags in double quotes"),
                ));
            };
            tags.push(tag.to_owned());
        }
    }
    if tags.is_empty() {
        return Ok(None);
    }
    Ok(Some(if must_match { Expected::Tagged(tags) } else { Expected::NotTagged(tags) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: HeaderName, value: &str) -> Result<Vec<Expected>, Failure> {
        let headers = HeaderMap::from_iter([(name.clone(), value.parse().unwrap())]);
        condition(&headers, &name).map(Vec::from_iter)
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
}
