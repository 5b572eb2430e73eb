//! The keys and values of one resource's objects.
//!
//! An object has a random id, which its key ends with. Its value is the time at which the write was due, followed by bytes that
//! depend only on the id. So an update changes little, as in Kubernetes, and any value can be verified from its key.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use plinth_etcd::{KeyValue, RangeRequest};
use plinth_runtime::Runtime;
use tokio::time::Instant;

use super::tally::Failure;

/// As long as `/registry/`, which stays free: a real API server could not decode these objects.
const ROOT: &str = "/imitated/";
const ID_DIGITS: usize = 16;
const TIME_BYTES: usize = 8;

/// The bytes from which values are cut. Objects overlap, but too far apart for compression to notice.
#[derive(Clone)]
pub(super) struct Filler(Bytes);

impl Filler {
    /// Mixes recurring words with noise, so that large values compress to less than half, and small ones little.
    pub(super) fn new(world: &Runtime) -> Filler {
        let word = || [(); 3].map(|()| world.random_u64().to_be_bytes()).concat();
        let recurring: Vec<Vec<u8>> = (0..40).map(|_| word()).collect();

        let mut bytes = Vec::new();
        while bytes.len() < 4 << 20 {
            match recurring.get(world.random_u64() as usize % 56) {
                Some(known) => bytes.extend_from_slice(known),
                None => bytes.extend(word()),
            }
        }
        Filler(bytes.into())
    }
}

pub(super) struct Contents {
    /// The beginning of all keys, without the final slash.
    prefix: String,
    namespaces: u64,
    value_bytes: usize,
    filler: Filler,
    /// The times in values count from here.
    origin: Instant,
}

impl Contents {
    pub(super) fn new(
        name: &str,
        namespaces: u64,
        value_bytes: usize,
        filler: &Filler,
    ) -> Contents {
        Contents {
            prefix: format!("{ROOT}{name}"),
            namespaces,
            value_bytes,
            filler: filler.clone(),
            origin: Instant::now(),
        }
    }

    /// Returns the read of a key that does not exist, by which an API server learns the current revision.
    pub(super) fn probe(&self) -> RangeRequest {
        RangeRequest { key: self.prefix.clone().into(), limit: 1, ..RangeRequest::default() }
    }

    /// Returns the read of all objects.
    pub(super) fn all(&self) -> RangeRequest {
        RangeRequest {
            key: format!("{}/", self.prefix).into(),
            range_end: format!("{}0", self.prefix).into(),
            ..RangeRequest::default()
        }
    }

    pub(super) fn key(&self, id: u64) -> Bytes {
        let namespace = id % self.namespaces;
        format!("{}/namespace-{namespace:03}/object-{id:0ID_DIGITS$x}", self.prefix).into()
    }

    pub(super) fn value(&self, id: u64, due: Instant) -> Bytes {
        let micros = u64::try_from((due - self.origin).as_micros()).unwrap_or(u64::MAX);
        [&micros.to_be_bytes(), self.body(id)].concat().into()
    }

    pub(super) fn id_of(key: &[u8]) -> Result<u64, Failure> {
        let digits = key.last_chunk::<ID_DIGITS>().and_then(|digits| str::from_utf8(digits).ok());
        let id = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        id.ok_or(Failure::Wrong("a key that was never written"))
    }

    /// Checks that a value belongs to its key, and returns the time at which its write was due.
    pub(super) fn verify(&self, row: &KeyValue) -> Result<Instant, Failure> {
        let id = Contents::id_of(&row.key)?;
        match row.value.split_at_checked(TIME_BYTES) {
            Some((mut time, body)) if body == self.body(id) => {
                Ok(self.origin + Duration::from_micros(time.get_u64()))
            }
            _ => Err(Failure::Wrong("a value that was never written")),
        }
    }

    fn body(&self, id: u64) -> &[u8] {
        let Filler(bytes) = &self.filler;
        let start = id as usize % (bytes.len() - self.value_bytes);
        &bytes[start..start + self.value_bytes - TIME_BYTES]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_accepted_only_whole_and_under_its_own_key() {
        let contents = Contents::new("pods", 50, 100, &Filler::new(&Runtime::real()));
        let due = contents.origin + Duration::from_millis(7);
        let value = contents.value(1, due);
        let verify = |id, value| {
            contents.verify(&KeyValue { key: contents.key(id), value, ..KeyValue::default() }).ok()
        };

        assert_eq!(value.len(), 100);
        assert_eq!(verify(1, value.clone()), Some(due));
        assert_eq!(verify(2, value.clone()), None);
        assert_eq!(verify(1, value.slice(..99)), None);
        assert_eq!(verify(1, Bytes::new()), None);
    }
}
