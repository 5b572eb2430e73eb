//! The ids of leases.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{ParseError, Value};

/// The id of a lease. Its text form has 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u128);

impl LeaseId {
    /// Encodes the id as the value of a [`Key::lease_row`](crate::Key::lease_row).
    #[must_use]
    pub fn to_value(self) -> Value {
        Value::from(&self.0.to_be_bytes()[..])
    }

    /// Decodes the value of a [`Key::lease_row`](crate::Key::lease_row). Returns `None` unless it has 16 bytes.
    #[must_use]
    pub fn from_value(value: &Value) -> Option<LeaseId> {
        value.as_bytes().try_into().ok().map(u128::from_be_bytes).map(LeaseId)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for LeaseId {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let is_id = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_id);
        let expected = "a lease (32 hexadecimal digits)";
        number.map(LeaseId).ok_or_else(|| ParseError { text: text.to_owned(), expected })
    }
}

impl Serialize for LeaseId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.to_be_bytes().serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for LeaseId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return <[u8; 16]>::deserialize(deserializer).map(u128::from_be_bytes).map(LeaseId);
        }
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl utoipa::PartialSchema for LeaseId {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        utoipa::openapi::schema::ObjectBuilder::new()
            .schema_type(utoipa::openapi::schema::Type::String)
            .pattern(Some("^[0-9a-f]{32}$"))
            .into()
    }
}
impl utoipa::ToSchema for LeaseId {}
