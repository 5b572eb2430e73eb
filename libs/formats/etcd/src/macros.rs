//! Declares each message once, for both protobuf and JSON.

/// Declares structs. A field is written `NUMBER name: KIND`, followed by `as "name"` if JSON spells it differently.
///
/// Attributes cannot be produced by a nested macro, so the `@fields` rules consume one field at a time and collect its
/// prost attribute, its Rust type and its JSON mapping.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($fields:tt)* })*) => {
        $(messages!(@fields [$(#[$doc])* $name] [] $($fields)*);)*
    };
    (@fields $head:tt $done:tt $(#[$doc:meta])* $tag:literal $field:ident: $kind:tt $(as $json:literal)?, $($rest:tt)*) => {
        messages!(@kind $kind $tag $head $done [$(#[$doc])* $field [$($json)?]] $($rest)*);
    };
    (@kind bytes $tag:tt $($rest:tt)*) => {
        messages!(@add [bytes = "bytes", tag = $tag] [bytes::Bytes] [Plain] $($rest)*);
    };
    (@kind string $tag:tt $($rest:tt)*) => {
        messages!(@add [string, tag = $tag] [String] [Plain] $($rest)*);
    };
    (@kind bool $tag:tt $($rest:tt)*) => {
        messages!(@add [bool, tag = $tag] [bool] [Plain] $($rest)*);
    };
    (@kind int64 $tag:tt $($rest:tt)*) => {
        messages!(@add [int64, tag = $tag] [i64] [Plain] $($rest)*);
    };
    (@kind uint32 $tag:tt $($rest:tt)*) => {
        messages!(@add [uint32, tag = $tag] [u32] [Plain] $($rest)*);
    };
    (@kind uint64 $tag:tt $($rest:tt)*) => {
        messages!(@add [uint64, tag = $tag] [u64] [Plain] $($rest)*);
    };
    (@kind [bytes] $tag:tt $($rest:tt)*) => {
        messages!(@add [bytes = "bytes", repeated, tag = $tag] [Vec<bytes::Bytes>] [Plain] $($rest)*);
    };
    (@kind [string] $tag:tt $($rest:tt)*) => {
        messages!(@add [string, repeated, tag = $tag] [Vec<String>] [Plain] $($rest)*);
    };
    (@kind (enum $ty:ident) $tag:tt $($rest:tt)*) => {
        messages!(@add [enumeration($ty), tag = $tag] [i32] [Named<$ty>] $($rest)*);
    };
    (@kind [enum $ty:ident] $tag:tt $($rest:tt)*) => {
        messages!(@add [enumeration($ty), repeated, tag = $tag] [Vec<i32>] [Named<$ty>] $($rest)*);
    };
    (@kind (oneof $ty:ident) $tags:tt $($rest:tt)*) => {
        messages!(@add [oneof($ty), tags = $tags] [Option<$ty>] [Flattened] $($rest)*);
    };
    (@kind [$ty:ident] $tag:tt $($rest:tt)*) => {
        messages!(@add [message, repeated, tag = $tag] [Vec<$ty>] [Plain] $($rest)*);
    };
    (@kind $ty:ident $tag:tt $($rest:tt)*) => {
        messages!(@add [message, optional, tag = $tag] [Option<$ty>] [Plain] $($rest)*);
    };
    (@add $prost:tt $ty:tt $mapping:tt $head:tt [$($done:tt)*] [$($field:tt)*] $($rest:tt)*) => {
        messages!(@fields $head [$($done)* {$($field)* $prost $ty $mapping}] $($rest)*);
    };
    (@fields [$(#[$doc:meta])* $name:ident] [$({
        $(#[$field_doc:meta])* $field:ident [$($json:literal)?] [$($prost:tt)*] [$($ty:tt)*] [$($mapping:tt)*]
    })*]) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {
            $($(#[$field_doc])* #[prost($($prost)*)] pub $field: $($ty)*,)*
        }

        impl crate::Message for $name {
            const IS_TRANSACTION: bool = matches!(stringify!($name).as_bytes(), b"TxnRequest");
        }

        #[allow(unused_variables, reason = "some messages have no fields")]
        impl crate::json::Object for $name {
            fn write_fields<M: serde::ser::SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
                $(
                    let name = [$($json,)? stringify!($field)][0];
                    <crate::json::$($mapping)* as crate::json::Field<_>>::write(name, &self.$field, map)?;
                )*
                Ok(())
            }

            fn read_field<'de, M: serde::de::MapAccess<'de>>(
                &mut self,
                key: &str,
                map: &mut M,
            ) -> Result<bool, M::Error> {
                $(
                    let name = [$($json,)? stringify!($field)][0];
                    if <crate::json::$($mapping)* as crate::json::Field<_>>::read(name, &mut self.$field, key, map)? {
                        return Ok(true);
                    }
                )*
                Ok(false)
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                crate::json::write_object(self, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                crate::json::read_object(deserializer)
            }
        }
    };
}

/// Declares the alternatives of a `oneof` field: `NUMBER Variant(Type) = "JSON name" [prost's kind]`.
macro_rules! oneof {
    ($(#[$doc:meta])* $name:ident {
        $($(#[$variant_doc:meta])* $tag:literal $variant:ident($ty:ty) = $json:literal [$($kind:tt)*],)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Oneof)]
        pub enum $name {
            $($(#[$variant_doc])* #[prost($($kind)*, tag = $tag)] $variant($ty),)*
        }

        impl crate::json::Field<Option<$name>> for crate::json::Flattened {
            // The chosen alternative is written even if it has the default value.
            fn write<M: serde::ser::SerializeMap>(_: &str, field: &Option<$name>, map: &mut M) -> Result<(), M::Error> {
                match field {
                    $(Some($name::$variant(value)) => crate::json::write_alternative($json, value, map),)*
                    None => Ok(()),
                }
            }

            fn read<'de, M: serde::de::MapAccess<'de>>(
                _: &str,
                field: &mut Option<$name>,
                key: &str,
                map: &mut M,
            ) -> Result<bool, M::Error> {
                $(if crate::json::is_name($json, key) {
                    if let Some(value) = crate::json::read_alternative(map)? {
                        *field = Some($name::$variant(value));
                    }
                    return Ok(true);
                })*
                Ok(false)
            }
        }
    };
}

/// Declares enumerations: `NUMBER Variant = "JSON name"`. The first variant is the default.
macro_rules! enumerations {
    ($($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $number:literal $variant:ident = $json:literal,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $number,)*
        }

        impl crate::json::Enumeration for $name {
            const NAMES: &'static [(i32, &'static str)] = &[$(($number, $json)),*];
        }
    )*};
}
