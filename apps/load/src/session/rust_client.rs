//! The operations through Plinth's Rust client, which needs no gateway.

use plinth_api::{ErrorCode, Problem};
use plinth_client::{ClientError, Database, FirstRead, Isolation, RangeOptions, Transaction};
use plinth_types::{Key, KeyRange, Mutation, Value};

use super::{Request, Setup, Verdict};
use crate::data::{END, key_name};
use crate::{Operation, RANGE, UPDATE};

pub(super) async fn send(database: &Database, request: Request<'_>, setup: &Setup) -> Verdict {
    attempt(database, request, setup)
        .await
        .unwrap_or_else(|error| failed(Problem::from(error).code))
}

fn failed(code: ErrorCode) -> Verdict {
    Verdict::Failed(code.as_str().to_owned())
}

async fn attempt(
    database: &Database,
    request: Request<'_>,
    setup: &Setup,
) -> Result<Verdict, ClientError> {
    let named = |number| Key::from(key_name(number).into_bytes());
    let value_of = |number| Value(setup.values.of(number).into());
    let set = |number| Mutation::Set { key: named(number), value: value_of(number) };
    let within = setup.load.timeout;
    let (operation, number) = match request {
        Request::One(operation, number) => (operation, number),
        Request::PutAll(keys) => {
            database.write(keys.iter().copied().map(set).collect(), within).await?;
            return Ok(Verdict::Done);
        }
    };
    let key = named(number);
    match operation {
        Operation::Get => {
            let found = database.get(&key, within).await?.value;
            Ok(found.map_or_else(|| failed(ErrorCode::KeyNotFound), |_| Verdict::Done))
        }
        Operation::Put => {
            database.write(vec![set(number)], within).await?;
            Ok(Verdict::Done)
        }
        Operation::Transaction => {
            let value = value_of(number);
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
            let range = KeyRange::new(key, END.into());
            let page = database.begin(within).get_range(&range, options).await?;
            Ok(if page.items.is_empty() { failed(ErrorCode::KeyNotFound) } else { Verdict::Done })
        }
        Operation::Update => {
            let keys: Vec<Key> = (number..number + UPDATE).map(named).collect();
            let update = async |transaction: Transaction| {
                transaction.get_many(&keys, Isolation::Serializable).await?;
                for (number, key) in (number..).zip(&keys) {
                    let value = value_of(number);
                    transaction.set(key, &value)?;
                }
                Ok(Verdict::Done)
            };
            database.run_from(FirstRead::Cached, within, update).await
        }
    }
}
