//! The operations through Plinth's Rust client, which needs no gateway.

use plinth_api::{ErrorCode, Problem};
use plinth_client::{ClientError, Database, FirstRead, Isolation, RangeOptions, Transaction};
use plinth_types::{Key, KeyRange, Mutation, Value};

use super::{END, Setup, Verdict, key_name};
use crate::{Operation, RANGE, UPDATE};

pub(super) async fn send(
    database: &Database,
    operation: Operation,
    key: u64,
    setup: &Setup,
) -> Verdict {
    attempt(database, operation, key, setup)
        .await
        .unwrap_or_else(|error| failed(Problem::from(error).code))
}

fn failed(code: ErrorCode) -> Verdict {
    Verdict::Failed(code.as_str().to_owned())
}

async fn attempt(
    database: &Database,
    operation: Operation,
    number: u64,
    setup: &Setup,
) -> Result<Verdict, ClientError> {
    let named = |number| Key::from(key_name(number).into_bytes());
    let (key, value, within) =
        (named(number), Value(setup.payload.raw.clone()), setup.load.timeout);
    match operation {
        Operation::Get => {
            let found = database.get(&key, within).await?.value;
            Ok(found.map_or_else(|| failed(ErrorCode::KeyNotFound), |_| Verdict::Done))
        }
        Operation::Put => {
            database.write(vec![Mutation::Set { key, value }], within).await?;
            Ok(Verdict::Done)
        }
        Operation::Transaction => {
            let compare_and_put = async |transaction: Transaction| {
                if transaction.get(&key).await?.as_ref() != Some(&value) {
                    return Ok(failed(ErrorCode::CheckFailed));
                }
                transaction.set(&key, &value).map(|()| Verdict::Done)
            };
            database.run_from(FirstRead::Cached, within, compare_and_put).await
        }
        Operation::Range => {
            let options = RangeOptions { limit: RANGE as usize, ..RangeOptions::default() };
            database.begin(within).get_range(&KeyRange::new(key, END.into()), options).await?;
            Ok(Verdict::Done)
        }
        Operation::Update => {
            let keys: Vec<Key> = (number..number + UPDATE).map(named).collect();
            let update = async |transaction: Transaction| {
                transaction.get_many(&keys, Isolation::Serializable).await?;
                keys.iter().try_for_each(|key| transaction.set(key, &value)).map(|()| Verdict::Done)
            };
            database.run_from(FirstRead::Cached, within, update).await
        }
    }
}
