//! Compiles the decoder of a large type once.
//!
//! A derived `Deserialize` is generic, so every crate that decodes a message compiles the decoders of all types in it again.
//! [`decode_once!`](crate::decode_once) puts a boundary around a type: the caller's decoder only finds the end of the JSON value,
//! and passes the text to a function that is not generic.
//!
//! Such a type can be decoded only by `serde_json`, and not inside `#[serde(flatten)]` or an untagged or internally tagged enum.
//! An error does not have the path of the field inside it, and unknown fields in it are not reported. It therefore suits JSON
//! that services write, but neither requests of users nor messages on links.

/// Implements `Serialize` and `Deserialize` for a type that derives both with `#[serde(remote = "Self")]`.
///
/// That attribute makes the derived code an inherent function of the type, which this macro calls.
#[macro_export]
macro_rules! decode_once {
    ($type:ty) => {
        impl $type {
            #[inline(never)]
            fn decode_json(json: &str) -> ::serde_json::Result<$type> {
                <$type>::deserialize(&mut ::serde_json::Deserializer::from_str(json))
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $type {
            fn deserialize<D: ::serde::Deserializer<'de>>(input: D) -> Result<$type, D::Error> {
                let json: Box<::serde_json::value::RawValue> =
                    ::serde::Deserialize::deserialize(input)?;
                <$type>::decode_json(json.get()).map_err(::serde::de::Error::custom)
            }
        }

        impl ::serde::Serialize for $type {
            fn serialize<S: ::serde::Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
                <$type>::serialize(self, output)
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self")]
    struct Inner {
        number: u8,
    }
    decode_once!(Inner);

    #[test]
    fn the_json_is_that_of_the_derived_code() {
        let json = r#"[{"number":1},null]"#;
        let values = vec![Some(Inner { number: 1 }), None];
        assert_eq!(serde_json::to_string(&values).unwrap(), json);
        assert_eq!(serde_json::from_str::<Vec<Option<Inner>>>(json).unwrap(), values);

        let newer = serde_json::json!({"number": 1, "added_later": [{}]});
        assert_eq!(serde_json::from_value::<Inner>(newer).unwrap(), Inner { number: 1 });

        let error = serde_json::from_str::<Vec<Inner>>("[{}]").unwrap_err();
        assert!(error.is_data() && error.to_string().contains("missing field `number`"), "{error}");
    }
}
