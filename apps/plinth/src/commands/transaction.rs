//! `plinth transaction`: commits a transaction that is given as JSON.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Args;
use plinth_service::{BODY_LIMIT, decode_text};
use plinth_types::{UniqueMap, normalize_whole_numbers};
use serde_json::Value;

use crate::flags::AskArgs;
use crate::output::stdout;
use crate::shared::arguments::contents;
use crate::shared::stop::{Stop, usage};
use crate::shared::transaction::send;

/// The flags of `plinth transaction`.
#[derive(Args, Clone, Debug)]
#[command(after_help = r#"The transaction is the JSON of POST /v1/transactions, such as:

  {"checks": [{"key": "owner", "absent": true}],
   "mutations": [{"set": {"key": "owner", "value": "ada"}}]}"#)]
pub struct TransactionArgs {
    /// Which cluster to ask
    #[command(flatten)]
    pub ask: AskArgs,
    /// File with the transaction; - reads standard input
    pub file: PathBuf,
}

/// Commits a transaction that is described in JSON, and prints the response.
pub(crate) fn transaction(args: &TransactionArgs) -> Result<(), Stop> {
    let shown = args.file.display();
    let wrong = |error| usage(format!("{shown} is not a valid transaction: {error}"));
    let text = contents(&args.file, BODY_LIMIT)?;
    let text = decode_text(&text).ok_or_else(|| wrong("it is not text".to_owned()))?;

    // A `Value` rounds floats, and the gateway would accept one that has become whole.
    let normalized = normalize_whole_numbers(text.as_bytes());
    let json = normalized.as_deref().unwrap_or(text.as_bytes());
    let UniqueMap::<String, Value>(fields) =
        serde_json::from_slice(json).map_err(|error| wrong(error.to_string()))?;
    let body = Value::Object(fields.into_iter().collect());
    if normalize_whole_numbers(body.to_string().as_bytes()).is_some() {
        return Err(wrong("it has a number that is not an exact integer".to_owned()));
    }

    let answer = send(&args.ask, body)?;
    writeln!(stdout(), "{}", answer.document)?;
    Ok(())
}
