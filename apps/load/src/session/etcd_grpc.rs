//! The operations as calls of etcd's gRPC service `KV`. The messages declare only the fields in use.

use super::grpc::Channel;
use super::{Disconnected, Request, Verdict};
use crate::data::{Values, key_name};
use crate::{Operation, RANGE, UPDATE};

/// `Compare::target` for comparing values. The default comparison is equality.
const TARGET_VALUE: i32 = 3;

#[derive(prost::Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    range_end: String,
}

#[derive(prost::Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(prost::Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(string, optional, tag = "7")]
    value: Option<String>,
}

#[derive(prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

pub(super) async fn send(
    channel: &Channel,
    request: Request<'_>,
    values: Values,
) -> Result<Verdict, Disconnected> {
    let get = |key| RangeRequest { key: key_name(key), range_end: String::new() };
    let put = |key| PutRequest { key: key_name(key), value: values.of(key) };
    let get_op = |key| RequestOp { range: Some(get(key)), put: None };
    let put_op = |key| RequestOp { range: None, put: Some(put(key)) };
    match request {
        Request::One(Operation::Get, key) => range(channel, get(key)).await,
        // An exact end instead of a limit: etcd counts every key of a range, whatever the limit.
        Request::One(Operation::Range, key) => {
            range(channel, RangeRequest { range_end: key_name(key + RANGE), ..get(key) }).await
        }
        Request::One(Operation::Put, key) => {
            let response = channel.call("/etcdserverpb.KV/Put", put(key)).await?;
            Ok(response.map_or_else(server_error, |()| Verdict::Done))
        }
        Request::One(Operation::Transaction, key) => {
            let compare =
                Compare { target: TARGET_VALUE, key: key_name(key), value: Some(values.of(key)) };
            transaction(channel, vec![compare], vec![put_op(key)]).await
        }
        Request::One(Operation::Update, key) => {
            let keys = key..key + UPDATE;
            let operations = keys.clone().map(get_op).chain(keys.map(put_op)).collect();
            transaction(channel, Vec::new(), operations).await
        }
        Request::PutAll(keys) => {
            transaction(channel, Vec::new(), keys.iter().copied().map(put_op).collect()).await
        }
    }
}

async fn range(channel: &Channel, request: RangeRequest) -> Result<Verdict, Disconnected> {
    Ok(match channel.call("/etcdserverpb.KV/Range", request).await? {
        Some(RangeResponse { count: 0 }) => Verdict::Failed("key_not_found".to_owned()),
        Some(_) => Verdict::Done,
        None => server_error(),
    })
}

async fn transaction(
    channel: &Channel,
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
) -> Result<Verdict, Disconnected> {
    Ok(match channel.call("/etcdserverpb.KV/Txn", TxnRequest { compare, success }).await? {
        Some(TxnResponse { succeeded: true }) => Verdict::Done,
        Some(_) => Verdict::Failed("check_failed".to_owned()),
        None => server_error(),
    })
}

fn server_error() -> Verdict {
    Verdict::Failed("grpc_error".to_owned())
}
