//! Sends one-request transactions so that they take effect at most once.
//!
//! An idempotency key makes a transaction safe to retry, but the cluster stores the results of its reads under that key,
//! and they must fit into one value. So a transaction gets a key only if it writes, and only if its reads fit.

use plinth_api::ErrorCode;
use plinth_api::gateway::{TransactionAnswer, TransactionRequest};
use plinth_runtime::Runtime;
use serde_json::Value;

use crate::connection::request::{ANSWER, Answer, Refused, Sent, exchange, insist};
use crate::flags::AskArgs;
use crate::output::FAILURE;

const PATH: &str = "/v1/transactions";
const ID: &str = "idempotency_id";

/// Commits a transaction once, however often it must be sent.
pub(crate) fn commit(
    ask: &AskArgs,
    transaction: TransactionRequest,
) -> Result<TransactionAnswer, Refused> {
    let body = serde_json::to_value(transaction).map_err(|error| {
        Refused::new(FAILURE, format!("cannot encode the transaction: {error}"))
    })?;
    send(ask, body)?.read()
}

/// Returns a new idempotency key.
pub(crate) fn new_name() -> String {
    format!("plinth-{:032x}", Runtime::real().random_u128())
}

/// Sends `body`, which must be a JSON object.
pub(crate) fn send(ask: &AskArgs, mut body: Value) -> Result<Answer, Refused> {
    // The user's own key stays, because the transaction may have been sent with it before.
    if !body[ID].is_null() {
        return insist(ask, PATH, &Sent::Named(&body));
    }
    let has = |list: &str| body[list].as_array().is_some_and(|items| !items.is_empty());
    let (has_reads, has_mutations) = (has("reads"), has("mutations"));
    if !has_mutations {
        return insist(ask, PATH, &Sent::Query(&body));
    }
    body[ID] = new_name().into();
    match insist(ask, PATH, &Sent::Named(&body)) {
        // The reads may be too large to store. Without a key the transaction cannot be retried, and it must not be sent
        // at all while an earlier attempt could still commit.
        Err(refused)
            if has_reads && refused.is(ErrorCode::LimitExceeded) && !refused.follows_unknown =>
        {
            body[ID] = Value::Null;
            exchange(ask, PATH, &Sent::Post(&body), ANSWER)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;

    /// Sends a transaction that reads and writes. A request beyond `responses` finds no server.
    fn refusal_after(responses: &[Option<(u16, Value)>]) -> Refused {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let body = json!({"reads": [{"key": "a"}], "mutations": [{"clear": {"key": "a"}}]});
        std::thread::scope(|scope| {
            scope.spawn(move || serve(&listener, responses));
            send(&ask, body).unwrap_err()
        })
    }

    #[test]
    fn a_transaction_without_a_key_is_never_sent_where_it_could_commit_twice() {
        let too_large = || Some((413, json!({"code": "limit_exceeded"})));
        let lost_without_key = refusal_after(&[too_large(), None]);
        assert!(lost_without_key.message.contains("may have been applied"), "{lost_without_key:?}");
        let lost_with_key = refusal_after(&[None, too_large()]);
        assert!(lost_with_key.is(ErrorCode::LimitExceeded), "{lost_with_key:?}");
    }
}
