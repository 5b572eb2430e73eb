//! `plinth add`: adds to a counter.

use std::ffi::OsString;

use clap::Args;
use plinth_api::gateway::{Change, Operand, Operating, ReadResult, Reading, TransactionRequest};
use plinth_types::{AtomicOp, Key};

use crate::connection::request::Refused;
use crate::flags::KeyArgs;
use crate::output::FAILURE;
use crate::shared::arguments::bytes_of;
use crate::shared::keys::{Output, commit_addition, print_number};
use crate::shared::stop::Stop;

/// The flags of `plinth add`.
#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The counter's key; its value is a 64-bit little-endian integer
    pub key: OsString,
    /// The amount to add; a negative number subtracts
    #[arg(allow_negative_numbers = true)]
    pub number: i64,
}

/// Adds to a counter and prints the sum.
pub(crate) fn add(args: &AddArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let operand = Operand::Number(args.number);
    let added = operand.clone().into_value();
    let transaction = TransactionRequest {
        reads: vec![Reading { key: Some(key.clone()), ..Reading::default() }],
        mutations: vec![Change::Add(Operating { key: key.clone(), operand })],
        ..TransactionRequest::default()
    };
    let answer = commit_addition(&args.common.ask, &key, transaction)?;
    let Some(ReadResult::Key { value, .. }) = answer.reads.first() else {
        return Err(Refused::new(
            FAILURE,
            "the response lacks the counter's previous value".to_owned(),
        )
        .into());
    };
    // As the gateway has added them.
    let sum = AtomicOp::Add.apply(value.as_ref(), &added);
    let sum = sum.and_then(|sum| sum.as_counter()).unwrap_or_default();
    let mut output = Output::new(&args.common);
    print_number(&mut output, args.common.ask.json, &key, sum, answer.version)?;
    output.finish()
}
