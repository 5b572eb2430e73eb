//! etcd's JSON mapping of protobuf messages.
//!
//! | value | written as | also read from |
//! |---|---|---|
//! | bytes | base64 | the URL alphabet, and without padding |
//! | 64-bit integer | a decimal string | a number; [`Encoding`](crate::Encoding) also accepts `30.0` and `1.5e3` |
//! | enumeration | its name | its number |
//! | a default | nothing | `null` |
//! | field name | etcd's spelling | camel case |
//!
//! Unknown fields are ignored, as in etcd.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use bytes::Bytes;
use plinth_types::parse_whole_number;
use serde::de::{self, IgnoredAny, MapAccess, Unexpected, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A message, field by field.
pub(crate) trait Object: Default {
    fn write_fields<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error>;

    /// Reads the next value of `map` into the field `key`. Returns false, and reads nothing, for an unknown field.
    fn read_field<'de, M: MapAccess<'de>>(
        &mut self,
        key: &str,
        map: &mut M,
    ) -> Result<bool, M::Error>;
}

pub(crate) trait Enumeration {
    const NAMES: &'static [(i32, &'static str)];
}

/// The mapping of a field whose Rust type determines its JSON form.
pub(crate) struct Plain;
/// The mapping of an `i32` that holds a value of the enumeration `E`.
pub(crate) struct Named<E>(PhantomData<E>);
/// The mapping of a `oneof`, whose alternatives appear as fields of the message.
pub(crate) struct Flattened;

/// Maps a field of type `T` to the entries of an object.
pub(crate) trait Field<T> {
    fn write<M: SerializeMap>(name: &str, field: &T, map: &mut M) -> Result<(), M::Error>;

    /// Returns false, and reads nothing, if `key` does not name this field.
    fn read<'de, M: MapAccess<'de>>(
        name: &str,
        field: &mut T,
        key: &str,
        map: &mut M,
    ) -> Result<bool, M::Error>;
}

/// Maps a value of type `T` to a JSON value.
pub(crate) trait Mapping<T> {
    fn write<S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error>;
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error>;
}

struct Writing<'a, P, T>(&'a T, PhantomData<P>);

impl<P: Mapping<T>, T> Serialize for Writing<'_, P, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        P::write(self.0, serializer)
    }
}

struct Reading<P, T>(T, PhantomData<P>);

impl<'de, P: Mapping<T>, T> Deserialize<'de> for Reading<P, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        P::read(deserializer).map(|value| Reading(value, PhantomData))
    }
}

impl<P: Mapping<T>, T: Default + PartialEq> Field<T> for P {
    fn write<M: SerializeMap>(name: &str, field: &T, map: &mut M) -> Result<(), M::Error> {
        if *field == T::default() {
            return Ok(());
        }
        map.serialize_entry(name, &Writing::<P, T>(field, PhantomData))
    }

    fn read<'de, M: MapAccess<'de>>(
        name: &str,
        field: &mut T,
        key: &str,
        map: &mut M,
    ) -> Result<bool, M::Error> {
        if !is_name(name, key) {
            return Ok(false);
        }
        *field = map.next_value::<Option<Reading<P, T>>>()?.map(|it| it.0).unwrap_or_default();
        Ok(true)
    }
}

pub(crate) fn write_alternative<T, M: SerializeMap>(
    name: &str,
    value: &T,
    map: &mut M,
) -> Result<(), M::Error>
where
    Plain: Mapping<T>,
{
    map.serialize_entry(name, &Writing::<Plain, T>(value, PhantomData))
}

pub(crate) fn read_alternative<'de, T, M: MapAccess<'de>>(
    map: &mut M,
) -> Result<Option<T>, M::Error>
where
    Plain: Mapping<T>,
{
    Ok(map.next_value::<Option<Reading<Plain, T>>>()?.map(|it| it.0))
}

/// Returns true if `key` is `name`, or `name` in camel case.
pub(crate) fn is_name(name: &str, key: &str) -> bool {
    let mut follows_underscore = false;
    let camel_case = name.bytes().filter_map(|byte| {
        let is_initial = std::mem::replace(&mut follows_underscore, byte == b'_');
        (byte != b'_').then(|| if is_initial { byte.to_ascii_uppercase() } else { byte })
    });
    name == key || camel_case.eq(key.bytes())
}

pub(crate) fn write_object<S: Serializer>(
    object: &impl Object,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(None)?;
    object.write_fields(&mut map)?;
    map.end()
}

pub(crate) fn read_object<'de, T: Object, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    deserializer.deserialize_map(ObjectVisitor(PhantomData))
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Object> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<T, M::Error> {
        let mut object = T::default();
        while let Some(Text(key)) = map.next_key()? {
            if !object.read_field(&key, &mut map)? {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(object)
    }
}

/// A string that is borrowed from the input unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl<T: Object> Mapping<T> for Plain {
    fn write<S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        write_object(value, serializer)
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        read_object(deserializer)
    }
}

impl<T: Object> Mapping<Option<T>> for Plain {
    fn write<S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(object) => write_object(object, serializer),
            None => serializer.serialize_none(),
        }
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
        read_object(deserializer).map(Some)
    }
}

/// Maps lists of each `[generics] mapping, element type` to arrays.
macro_rules! lists {
    ($([$($generics:tt)*] $mapping:ty, $ty:ty;)*) => {$(
        impl<$($generics)*> Mapping<Vec<$ty>> for $mapping {
            fn write<S: Serializer>(list: &Vec<$ty>, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(list.iter().map(|it| Writing::<Self, $ty>(it, PhantomData)))
            }

            fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<$ty>, D::Error> {
                let list = Vec::<Reading<Self, $ty>>::deserialize(deserializer)?;
                Ok(list.into_iter().map(|it| it.0).collect())
            }
        }
    )*};
}

lists! {
    [T: Object] Plain, T;
    [] Plain, Bytes;
    [] Plain, String;
    [E: Enumeration] Named<E>, i32;
}

/// Maps each type as `serde` does.
macro_rules! unchanged {
    ($($ty:ty),*) => {$(
        impl Mapping<$ty> for Plain {
            fn write<S: Serializer>(value: &$ty, serializer: S) -> Result<S::Ok, S::Error> {
                value.serialize(serializer)
            }

            fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<$ty, D::Error> {
                <$ty>::deserialize(deserializer)
            }
        }
    )*};
}

unchanged!(bool, u32, String);

/// Maps each type to a decimal string.
macro_rules! integers {
    ($($ty:ty),*) => {$(
        impl Mapping<$ty> for Plain {
            fn write<S: Serializer>(value: &$ty, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(value)
            }

            fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<$ty, D::Error> {
                deserializer.deserialize_any(IntegerVisitor { names: &[], integer: PhantomData })
            }
        }
    )*};
}

integers!(i64, u64);

impl<E: Enumeration> Mapping<i32> for Named<E> {
    fn write<S: Serializer>(value: &i32, serializer: S) -> Result<S::Ok, S::Error> {
        match E::NAMES.iter().find(|(number, _)| number == value) {
            Some((_, name)) => serializer.serialize_str(name),
            None => serializer.serialize_i32(*value),
        }
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
        deserializer.deserialize_any(IntegerVisitor { names: E::NAMES, integer: PhantomData })
    }
}

/// Reads an integer from a number, a decimal string or one of `names`.
struct IntegerVisitor<T> {
    names: &'static [(i32, &'static str)],
    integer: PhantomData<T>,
}

impl<T: FromStr + TryFrom<i64> + TryFrom<u64> + TryFrom<i128>> Visitor<'_> for IntegerVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.names.iter().try_for_each(|(_, name)| write!(f, "{name} or "))?;
        write!(f, "an integer that fits {}", std::any::type_name::<T>())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        T::try_from(number).map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        T::try_from(number).map_err(|_| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        match self.names.iter().find(|(_, name)| *name == text) {
            Some((number, _)) => self.visit_i64(i64::from(*number)),
            None => text
                .parse()
                .ok()
                .or_else(|| T::try_from(parse_whole_number(text)?).ok())
                .ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}

impl Mapping<Bytes> for Plain {
    fn write<S: Serializer>(value: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(value, &STANDARD))
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
            .with_decode_padding_mode(DecodePaddingMode::Indifferent)
            .with_decode_allow_trailing_bits(true);
        static USUAL: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
        static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

        let Text(text) = Text::deserialize(deserializer)?;
        // The command `base64` wraps its lines, and Go's decoder skips the breaks.
        let decoded = USUAL.decode(&*text).or_else(|_| {
            let text = text.replace(['\r', '\n'], "");
            USUAL.decode(&text).or_else(|error| URL_SAFE.decode(&text).map_err(|_| error))
        });
        decoded
            .map(Bytes::from)
            .map_err(|error| de::Error::custom(format_args!("illegal base64 data: {error}")))
    }
}
