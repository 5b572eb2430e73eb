//! The stored form of passwords.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use plinth_types::ParseError;
use serde::{Deserialize, Serialize};

/// Each step doubles the time of a login. At 16 it takes several seconds, during which other logins wait.
const COSTS: RangeInclusive<u32> = 4..=16;

/// A bcrypt hash such as `$2a$10$…`, exactly as etcd stores it. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PasswordHash(String);

impl PasswordHash {
    /// Returns the hash as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

impl FromStr for PasswordHash {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/');
        if let ["", "2a" | "2b" | "2x" | "2y", cost, digits] = Vec::from_iter(text.split('$'))[..]
            && (cost.len(), digits.len()) == (2, 53)
            && cost.bytes().chain(digits.bytes()).all(is_digit)
            && cost.parse().is_ok_and(|cost: u32| COSTS.contains(&cost))
        {
            return Ok(PasswordHash(text.to_owned()));
        }

        // The text may be a password that was given by mistake.
        let expected = "a bcrypt hash with a cost of 4 to 16";
        Err(ParseError { text: "…".to_owned(), expected })
    }
}

impl TryFrom<String> for PasswordHash {
    type Error = ParseError;
    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}

impl From<PasswordHash> for String {
    fn from(hash: PasswordHash) -> String {
        hash.0
    }
}

impl utoipa::PartialSchema for PasswordHash {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some(r"^\$2[abxy]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{53}$"))
            .into()
    }
}
impl utoipa::ToSchema for PasswordHash {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bcrypt_hashes_with_a_bearable_cost_are_stored() {
        let parse = |head: &str, digits: usize| {
            format!("{head}{}", "a".repeat(digits)).parse::<PasswordHash>()
        };
        assert_eq!(format!("{:?}", parse("$2a$10$", 53).unwrap()), "PasswordHash(..)");
        parse("$2y$04$", 53).unwrap();
        for (head, digits) in [("$2a$31$", 53), ("$2a$10$", 52), ("$1a$10$", 53), ("$2a$+9$", 53)] {
            assert!(!parse(head, digits).unwrap_err().to_string().contains("aaa"), "{head}");
        }
    }
}
