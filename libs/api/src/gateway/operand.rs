//! The operand of an atomic operation or a check.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use plinth_types::Value;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::schema::{
    KnownFormat, ObjectBuilder, OneOfBuilder, Schema, SchemaFormat, Type,
};
use utoipa::openapi::{Ref, RefOr};

/// An operand, in the form in which its request has it.
///
/// Text and bytes differ because `"10"` is most likely a number that a script has quoted, whereas base64 is deliberate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a whole number, text, or {\"b64\": \"…\"} for other bytes")]
pub enum Operand {
    /// An integer, which is encoded as a counter.
    Number(i64),
    /// A JSON string. Arithmetic refuses it.
    Text(#[serde(deserialize_with = "from_string")] Value),
    /// Bytes in base64.
    Bytes(#[serde(serialize_with = "to_base64")] Value),
}

impl Operand {
    /// Returns the operand's bytes.
    #[must_use]
    pub fn into_value(self) -> Value {
        match self {
            Operand::Number(number) => Value::from_counter(number),
            Operand::Text(value) | Operand::Bytes(value) => value,
        }
    }
}

fn from_string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    String::deserialize(deserializer).map(|text| Value::from(text.into_bytes()))
}

/// Unlike a [`Value`], bytes that spell text stay base64. A forwarded request therefore keeps its meaning.
fn to_base64<S: Serializer>(value: &Value, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map([("b64", STANDARD.encode(value))])
}

impl utoipa::PartialSchema for Operand {
    fn schema() -> RefOr<Schema> {
        let number = ObjectBuilder::new()
            .schema_type(Type::Integer)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
            .description(Some("An integer, which is encoded as eight little-endian bytes."));
        OneOfBuilder::new()
            .item(number)
            .item(Ref::from_schema_name("Value"))
            .description(Some("An integer, text or bytes. Arithmetic refuses text."))
            .into()
    }
}

impl utoipa::ToSchema for Operand {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        schemas.push(("Value".to_owned(), <Value as utoipa::PartialSchema>::schema()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operand_keeps_its_form() {
        for (json, operand) in [
            ("10", Operand::Number(10)),
            (r#""10""#, Operand::Text("10".into())),
            (r#"{"b64":"MTA="}"#, Operand::Bytes("10".into())),
        ] {
            assert_eq!(serde_json::from_str::<Operand>(json).unwrap(), operand);
            assert_eq!(serde_json::to_string(&operand).unwrap(), json);
        }
    }
}
