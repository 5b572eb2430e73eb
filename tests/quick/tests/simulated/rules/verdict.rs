//! Turns a response into a word of the table. An error that the table does not know keeps its own
//! code or message, and so matches no cell.

use plinth_test_simulation::harness::Reply;
use serde_json::Value;

/// The word for a request that was served.
pub(super) const SERVED: &str = "ok";

/// Codes of gRPC.
const FAILED_PRECONDITION: u64 = 9;
const UNAVAILABLE: u64 = 14;

/// Judges a response of Plinth's own API.
pub(super) fn of_http(reply: &Reply) -> String {
    if reply.status == 200 {
        // A stream reports errors as events, and always begins with its position.
        let has_failed =
            reply.body.contains("event: unavailable") || reply.body.contains("event: problem");
        let word = if has_failed || reply.body.is_empty() { "a broken stream" } else { SERVED };
        return word.to_owned();
    }

    let problem: Value = serde_json::from_str(&reply.body).unwrap_or_default();
    let has_fact = |name: &str| problem["facts"].get(name).is_some();
    let word = match problem["code"].as_str().unwrap_or("no problem") {
        "not_ready" | "commit_unknown_result" if has_fact("standby") => "standby",
        "not_ready" | "commit_unknown_result" if has_fact("read_only") => "frozen",
        "not_ready" if reply.body.contains("import") => "fenced",
        "commit_unknown_result" => "unknown",
        "forbidden" => "denied",
        "limit_exceeded" if has_fact("quota") => "full",
        "overloaded" => "limited",
        "history_gone" | "transaction_too_old" => "gone",
        "unsatisfiable" => "refused",
        code => code,
    };
    word.to_owned()
}

/// Judges a response of etcd's API. The response of a stream has a message on each line.
pub(super) fn of_etcd(reply: &Reply) -> String {
    let messages = reply.body.lines().filter_map(|line| serde_json::from_str(line).ok());
    let messages: Vec<Value> = messages.collect();

    match messages.iter().find_map(etcd_refusal) {
        Some(word) => word,
        None if reply.status == 200 && !messages.is_empty() => SERVED.to_owned(),
        None => "no message".to_owned(),
    }
}

/// Returns the word for a message that ends a call, a stream or a watch.
fn etcd_refusal(message: &Value) -> Option<String> {
    let (error, watch) = (&message["error"], &message["result"]);
    let (code, text) = if error.is_string() {
        (message["code"].as_u64(), error)
    } else if error.is_object() {
        (error["grpc_code"].as_u64(), &error["message"])
    } else if watch["canceled"] != true {
        return None;
    } else if watch.get("compact_revision").is_some() {
        return Some("gone".to_owned());
    } else {
        (None, &watch["cancel_reason"])
    };

    let text = text.as_str().unwrap_or_default();
    let word = match code {
        Some(FAILED_PRECONDITION) => "refused",
        _ if text.contains("is a standby") => "standby",
        _ if text.contains("is read-only") => "frozen",
        _ if text.contains("permission denied") => "denied",
        _ if text.contains("database space exceeded") => "full",
        _ if text.contains("too many requests") => "limited",
        _ if text.contains("has been compacted") => "gone",
        // etcd's texts are fixed, so only a cancelled watch names the import.
        Some(UNAVAILABLE) => "fenced",
        None if text.contains("import") => "fenced",
        _ => text,
    };
    Some(word.to_owned())
}
