//! Stores a list of items in a few large rows.
//!
//! A storage's cost is mostly per row, so this is many times faster than a row for each item. It also lets an item hold
//! the longest key and the longest value together.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use plinth_types::{Key, KeyRange, Mutation};
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;
use crate::jobs::env::{Env, WITHIN};

/// The size of a row. An item can span several.
const ROW_BYTES: usize = 32 << 10;

/// Returns the mutations that store `items` below `prefix`.
///
/// # Errors
/// An item cannot be encoded.
pub fn pack<T: Serialize>(
    prefix: &Key,
    items: impl IntoIterator<Item = T>,
) -> Result<Vec<Mutation>, Error> {
    let bytes = items
        .into_iter()
        .try_fold(Vec::new(), |bytes, item| postcard::serialize_with_flavor(&item, bytes))
        .map_err(|error| Error::Refused(format!("cannot encode the rows at {prefix}: {error}")))?;
    let row = |(bytes, number): (&[u8], u32)| Mutation::Set {
        key: [prefix.as_bytes(), &number.to_be_bytes()].concat().into(),
        value: bytes.into(),
    };
    Ok(bytes.chunks(ROW_BYTES).zip(0..).map(row).collect())
}

/// Returns the items below `prefix`, reading `rows` at a time. The list must not change meanwhile.
pub fn unpack<'a, T: DeserializeOwned + Send + 'a>(
    env: &'a Env,
    prefix: &Key,
    rows: usize,
) -> BoxStream<'a, Result<T, Error>> {
    let read = move |(rest, mut bytes): (Option<KeyRange>, Vec<u8>)| async move {
        let Some(range) = rest else { return Ok(None) };
        let version = env.database.read_version(WITHIN).await?;
        let page = env.database.scan(&range, version, rows, WITHIN).await?;
        page.rows.iter().for_each(|row| bytes.extend_from_slice(row.value.as_bytes()));
        let rest = page.rest.filter(|rest| !rest.is_empty());
        let items = take_items(&mut bytes).filter(|_| rest.is_some() || bytes.is_empty());
        let damaged =
            || Error::Refused(format!("the restore's rows at {} are damaged", range.from));
        let items = stream::iter(items.ok_or_else(damaged)?.into_iter().map(Ok::<T, Error>));
        Ok::<_, Error>(Some((items, (rest, bytes))))
    };
    stream::try_unfold((Some(KeyRange::of_prefix(prefix)), Vec::new()), read).try_flatten().boxed()
}

/// Removes the complete items from the start of `bytes`. Returns `None` if one is malformed.
fn take_items<T: DeserializeOwned>(bytes: &mut Vec<u8>) -> Option<Vec<T>> {
    let (mut items, mut rest) = (Vec::new(), bytes.as_slice());
    loop {
        match postcard::take_from_bytes(rest) {
            Ok((item, after)) => {
                items.push(item);
                rest = after;
            }
            Err(DeserializerError::Decode(DecodeError::Pop(UnexpectedEnd))) => break,
            Err(_) => return None,
        }
    }
    *bytes = rest.to_vec();
    Some(items)
}

#[cfg(test)]
mod tests {
    use plinth_types::{KEY_LIMIT, LARGE_VALUE_LIMIT, VALUE_LIMIT, Value};

    use super::*;

    #[test]
    fn items_that_span_rows_are_read_back() {
        let item = |key, value| (Key::from(vec![1; key]), Value::from(vec![2; value]));
        let items =
            vec![item(1, 0), item(KEY_LIMIT, LARGE_VALUE_LIMIT), item(0, 0), item(7, ROW_BYTES)];
        let (mut bytes, mut read) = (Vec::new(), Vec::<(Key, Value)>::new());
        for row in pack(&"p".into(), &items).unwrap() {
            let Mutation::Set { value, .. } = row else { panic!("{row:?}") };
            assert!(value.0.len() <= VALUE_LIMIT);
            bytes.extend_from_slice(value.as_bytes());
            read.extend(take_items(&mut bytes).unwrap());
        }
        assert!(read == items && bytes.is_empty());
    }
}
