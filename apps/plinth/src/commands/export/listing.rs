//! Lists the keys of an export page by page, and passes damaged keys on request.
//!
//! A page that reaches a key without a good copy fails, and names the key. The listing then reads
//! up to that key, and continues after it.

use plinth_api::ErrorCode;
use plinth_api::gateway::Page;
use plinth_types::Key;

use super::{PAGE_KEYS, between};
use crate::connection::request::{GatewayPool, Refused, Sent};
use crate::shared::keys::end_of;

/// The position of an export among the keys with a prefix.
pub(super) struct Listing {
    may_skip: bool,
    /// All keys before this one have been listed or skipped.
    from: Key,
    /// The end of the prefix, and then the damaged keys that lie ahead, the nearest last. The
    /// listing reads up to the last of these, and has ended when none is left.
    ends: Vec<Key>,
    cursor: Option<String>,
    /// The keys that were left out, in order.
    pub(super) skipped: Vec<Key>,
}

impl Listing {
    pub(super) fn new(prefix: &Key, may_skip: bool) -> Listing {
        let ends = vec![end_of(prefix)];
        Listing { may_skip, from: prefix.clone(), ends, cursor: None, skipped: Vec::new() }
    }

    /// Returns the next page, if there is one. `state` is the query parameter that selects the version.
    pub(super) fn next_page(
        &mut self,
        pool: &GatewayPool<'_>,
        state: &str,
    ) -> Result<Option<Page>, Refused> {
        while let Some(end) = self.ends.last().cloned() {
            if self.from >= end {
                self.pass_end();
                continue;
            }

            let query = match self.cursor.take() {
                Some(cursor) => format!("cursor={cursor}"),
                None => between(&self.from, &end),
            };
            let path = format!("/v1/keys?{query}&{state}&limit={PAGE_KEYS}");
            let page: Page = match pool.send(&path, &Sent::Nothing) {
                Ok(answer) => answer.read()?,
                Err(error) => match damaged_key(&error) {
                    Some(key) if self.may_skip && self.from <= key && key < end => {
                        self.ends.push(key);
                        continue;
                    }
                    _ => return Err(error),
                },
            };

            if let Some(last) = page.items.last() {
                self.from = last.key.successor();
            }
            self.cursor.clone_from(&page.cursor);
            if self.cursor.is_none() {
                self.pass_end();
            }
            return Ok(Some(page));
        }
        Ok(None)
    }

    /// Moves past the nearest end, before which no key is left.
    fn pass_end(&mut self) {
        self.cursor = None;
        if let Some(key) = self.ends.pop()
            && !self.ends.is_empty()
        {
            self.from = key.successor();
            self.skipped.push(key);
        }
    }
}

/// Returns the key that no replica can read, if that is why a request has failed.
pub(super) fn damaged_key(error: &Refused) -> Option<Key> {
    if !error.is(ErrorCode::Damaged) {
        return None;
    }
    serde_json::from_str(error.fact("damaged_key")?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;
    use crate::flags::AskArgs;

    #[test]
    fn a_listing_reads_up_to_a_damaged_key_and_continues_after_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let damaged = Some((503, json!({"code": "damaged", "facts": {"damaged_key": "\"kc\""}})));
        let page = |key: &str, cursor: Option<&str>| {
            let items = [json!({"key": key, "value": "v"})];
            Some((200, json!({"version": "1", "items": items, "cursor": cursor})))
        };
        let responses =
            [damaged.clone(), page("ka", Some("x")), damaged, page("kb", None), page("kd", None)];

        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &responses));
            let pool = GatewayPool::new(&ask).unwrap();
            assert!(Listing::new(&"k".into(), false).next_page(&pool, "at=1").is_err());

            let mut listing = Listing::new(&"k".into(), true);
            let mut keys = Vec::new();
            while let Some(page) = listing.next_page(&pool, "at=1").unwrap() {
                keys.extend(page.items.into_iter().map(|item| item.key));
            }
            assert_eq!(keys, ["ka", "kb", "kd"].map(Key::from));
            assert_eq!(listing.skipped, [Key::from("kc")]);

            let requests = server.join().unwrap();
            assert!(requests[3].contains("from=ka%00&to=kc&at=1"), "{requests:?}");
            assert!(requests[4].contains("from=kc%00&to=l&at=1"), "{requests:?}");
        });
    }
}
