//! A client for commands that send many requests and must outlast failures in the cluster.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::{Answer, Asked, PAUSE, Refused, Sent, Silence};
use crate::flags::AskArgs;

/// Longer than a gateway's own deadline plus its delays under overload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one request is retried.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Keeps connections open, and stays with one of the gateways in `--url` until it fails. Threads can share it.
pub(crate) struct GatewayPool<'a> {
    client: Asked<'a>,
    /// The index of the gateway that last succeeded.
    preferred: AtomicUsize,
    /// False until a connection has been made. A wrong address fails at once instead of being retried.
    has_connected: AtomicBool,
}

impl<'a> GatewayPool<'a> {
    pub(crate) fn new(args: &'a AskArgs) -> Result<GatewayPool<'a>, Refused> {
        let client = Asked::new(args, RESPONSE_TIMEOUT)?;
        Ok(GatewayPool { client, preferred: 0.into(), has_connected: false.into() })
    }

    /// Sends a read, or a write with an idempotency key. Retries transient failures at each gateway in turn, with growing
    /// pauses that also slow the caller down under overload. An error [is unknown](Refused::is_unknown) if any attempt may
    /// have taken effect.
    pub(crate) fn send(&self, path: &str, sent: &Sent<'_>) -> Result<Answer, Refused> {
        debug_assert!(sent.is_repeatable(), "a retry could apply the request twice");
        let bases = &self.client.bases;
        let (started, first) = (Instant::now(), self.preferred.load(Ordering::Relaxed));
        let (mut attempts, mut pause, mut is_unknown) = (0, PAUSE, false);
        loop {
            let index = (first + attempts) % bases.len();
            let result = self.client.one(&bases[index], path, sent);
            if !result.as_ref().is_err_and(|error| error.silence == Some(Silence::Unreached)) {
                self.has_connected.store(true, Ordering::Relaxed);
            }
            let mut error = match result {
                Ok(answer) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let is_transient = error.may_pass();
            is_unknown |= error.is_unknown();
            if is_unknown {
                mark_unknown(&mut error);
            }
            if !is_transient {
                return Err(error);
            }
            attempts += 1;
            if started.elapsed() >= OUTAGE_TIMEOUT {
                error.message =
                    format!("gave up after {} s: {}", OUTAGE_TIMEOUT.as_secs(), error.message);
                return Err(error);
            }
            if attempts % bases.len() == 0 {
                if !self.has_connected.load(Ordering::Relaxed) {
                    return Err(error);
                }
                std::thread::park_timeout(pause);
                pause = LONGEST_PAUSE.min(pause * 2);
            }
        }
    }
}

fn mark_unknown(error: &mut Refused) {
    match &mut error.answer {
        Some((_, Value::Object(problem))) => {
            drop(problem.insert("outcome".into(), "unknown".into()))
        }
        _ => (error.answer, error.silence) = (None, Some(Silence::Cut)),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::super::tests::serve;
    use super::*;

    #[test]
    fn overload_lost_responses_and_proxy_errors_are_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let args =
            AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let overloaded = json!({"code": "overloaded", "retryable": true});
        let responses =
            [Some((429, overloaded)), None, Some((502, json!("down"))), Some((200, json!(1)))];
        let pool = GatewayPool::new(&args).unwrap();
        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &responses));
            let answer = pool.send("/v1/leases", &Sent::Keyed { key: "k1", body: &json!({}) });
            assert_eq!(answer.unwrap().document, json!(1));
            let requests = server.join().unwrap();
            assert!(requests.iter().all(|request| request.contains("idempotency-key: k1")));
        });
    }
}
