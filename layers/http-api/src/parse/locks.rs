//! Requests for locks.

use std::time::Duration;

use percent_encoding::percent_decode_str;
use plinth_data::errors::invalid;
use plinth_service::Failure;
use plinth_types::{KEY_LIMIT, Key};

use super::input::{Input, Parse};
use super::inspection::checked_user_key;
use super::reads::{EVENT_STREAM, longest_wait};

/// The head of `POST /v1/locks/{name}`.
pub(crate) struct PostLock {
    pub(crate) name: Key,
    pub(crate) wait: Duration,
    /// True if the contender must not join the queue.
    pub(crate) if_free: bool,
}

impl Parse for PostLock {
    fn parse(input: &mut Input<'_>) -> Result<PostLock, Failure> {
        let name = lock_name(input, KEY_LIMIT)?;
        let if_free = input.flag("if_free")?;
        let wait = if if_free { Duration::ZERO } else { longest_wait(input)? };
        Ok(PostLock { name, wait, if_free })
    }
}

/// `GET /v1/locks/{name}`.
pub(crate) struct GetLock {
    pub(crate) name: Key,
    pub(crate) is_stream: bool,
}

impl Parse for GetLock {
    fn parse(input: &mut Input<'_>) -> Result<GetLock, Failure> {
        // The queue is read too, and its prefix is one byte longer.
        let name = lock_name(input, KEY_LIMIT - 1)?;
        Ok(GetLock { name, is_stream: input.accepts(EVENT_STREAM) })
    }
}

fn lock_name(input: &mut Input<'_>, max_bytes: usize) -> Result<Key, Failure> {
    let in_path = input.split_path().1.strip_prefix("locks/");
    let name: Vec<u8> = match (in_path, input.base64("name_b64")?) {
        (Some(encoded), None) => percent_decode_str(encoded).collect(),
        (None, Some(bytes)) => bytes,
        _ => {
            let detail =
                "name the lock once: /v1/locks/{name}, or /v1/locks?name_b64= for any bytes";
            return Err(invalid("name", detail));
        }
    };
    checked_user_key(Key::from(name), "name", max_bytes)
}
