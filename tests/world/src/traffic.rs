//! How many requests there were, by method and path.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// Requests, counted as they are written to a connection. A clone counts in the same place.
#[derive(Clone, Debug, Default)]
pub struct Traffic(Arc<Mutex<BTreeMap<String, u64>>>);

/// What a request begins with.
const METHODS: [&str; 5] = ["GET ", "POST ", "PUT ", "PATCH ", "DELETE "];

impl Traffic {
    /// How many requests of each kind: the method and the first two parts of the path.
    #[must_use]
    pub fn requests(&self) -> BTreeMap<String, u64> {
        self.0.lock().clone()
    }

    /// Bytes were written to a connection. HTTP/1 writes the head of a request at once, and after
    /// everything of the one before. A link writes whole frames.
    pub(crate) fn sent(&self, bytes: &[u8]) {
        let kinds = kind(bytes).into_iter().chain(linked(bytes));
        let mut counts = self.0.lock();
        kinds.for_each(|kind| *counts.entry(kind).or_default() += 1);
    }
}

/// The calls among the frames of a link: each a length, a kind, which is 0 for a call, the call's number, and the
/// operation after its own length.
fn linked(mut bytes: &[u8]) -> Vec<String> {
    const HEAD: usize = 4 + 1 + 8;
    let mut kinds = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<HEAD>() {
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let Some(body) = length.checked_sub(HEAD - 4).and_then(|length| rest.get(..length)) else {
            break;
        };
        if head[4] == 0
            && let Some((length, text)) = body.split_first()
        {
            kinds.extend(text.get(..usize::from(*length)).and_then(kind));
        }
        bytes = &rest[body.len()..];
    }
    kinds
}

fn kind(bytes: &[u8]) -> Option<String> {
    let head = &bytes[..bytes.len().min(256)];
    let method = METHODS.iter().find(|method| head.starts_with(method.as_bytes()))?;
    let target = head[method.len()..].split(|byte| b" ?".contains(byte)).next()?;
    let target = std::str::from_utf8(target).ok().filter(|target| target.starts_with('/'))?;
    let parts: Vec<&str> = target.split('/').skip(1).take(2).collect();
    Some(format!("{method}/{}", parts.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_counted_by_its_method_and_path() {
        let traffic = Traffic::default();
        let heads: [&[u8]; 5] = [
            b"GET /v1/keys/a%20b?x=1 HTTP/1.1\r\nhost: a\r\n\r\n",
            b"GET /v1/keys/b HTTP/1.1\r\n\r\n",
            b"POST /v1/entries HTTP/1.1\r\n\r\n{}",
            b"{\"GET \": 1}",
            b"GET nothing",
        ];
        heads.iter().for_each(|head| traffic.sent(head));
        let call = |kind, route: &str| {
            let length = u8::try_from(10 + route.len()).unwrap().into();
            let head = [u32::to_le_bytes(length).as_slice(), &[kind; 1], &[7; 8]].concat();
            [head, vec![u8::try_from(route.len()).unwrap()], route.into()].concat()
        };
        let frames =
            [call(0, "GET /v1/keys"), call(1, "GET /v1/keys"), call(0, "POST /v1/entries")];
        traffic.sent(&frames.concat());
        let counted: Vec<_> = traffic.requests().into_iter().collect();
        assert_eq!(counted, [("GET /v1/keys".to_owned(), 3), ("POST /v1/entries".to_owned(), 2)]);
    }
}
