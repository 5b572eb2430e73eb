//! A map that refuses a repeated key. serde's own maps keep the last entry, although either may be the intended one.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// A map from a file that people edit.
#[derive(Debug)]
pub struct UniqueMap<K, V>(pub BTreeMap<K, V>);

impl<'de, K: Deserialize<'de> + Ord + fmt::Display, V: Deserialize<'de>> UniqueMap<K, V> {
    /// Deserializes a field, for `deserialize_with`.
    ///
    /// # Errors
    /// The input is no map, or has a key twice.
    pub fn field<D: Deserializer<'de>>(input: D) -> Result<BTreeMap<K, V>, D::Error> {
        input.deserialize_map(UniqueMap(BTreeMap::new()))
    }
}

impl<'de, K: Deserialize<'de> + Ord + fmt::Display, V: Deserialize<'de>> Deserialize<'de>
    for UniqueMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        UniqueMap::field(input).map(UniqueMap)
    }
}

impl<'de, K: Deserialize<'de> + Ord + fmt::Display, V: Deserialize<'de>> Visitor<'de>
    for UniqueMap<K, V>
{
    type Value = BTreeMap<K, V>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self::Value, A::Error> {
        while let Some(key) = entries.next_key()? {
            if self.0.contains_key(&key) {
                return Err(Error::custom(format!("{key} is listed twice, the second time")));
            }
            self.0.insert(key, entries.next_value()?);
        }
        Ok(self.0)
    }
}
