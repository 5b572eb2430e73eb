//! The few requests of ZooKeeper's protocol that a load needs.
//!
//! The crate `zookeeper-client` does its I/O through a thread of its own. On a small machine that would count against
//! ZooKeeper, so these requests are written here, on the same sockets as all others.

use bytes::{Buf as _, BufMut as _, Bytes};
use plinth_runtime::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::{Disconnected, Request, Verdict};
use crate::Operation;
use crate::data::{Values, key_name};

const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const SYNC: i32 = 9;
const CHECK: i32 = 13;
const MULTI: i32 = 14;
/// In place of an operation: the end of a `multi`, or a part of it that failed.
const NONE: i32 = -1;
const NO_NODE: i32 = -101;
const ANY_VERSION: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;
const SESSION_MS: i32 = 30_000;
/// The largest answer that is taken, in bytes.
const ANSWER_LIMIT: u32 = 16 << 20;

/// A record in ZooKeeper's encoding.
#[derive(Default)]
struct Record(Vec<u8>);

impl Record {
    fn int(mut self, number: i32) -> Record {
        self.0.put_i32(number);
        self
    }

    fn long(mut self, number: i64) -> Record {
        self.0.put_i64(number);
        self
    }

    fn flag(mut self, is_set: bool) -> Record {
        self.0.put_u8(is_set.into());
        self
    }

    fn bytes(self, bytes: impl AsRef<[u8]>) -> Record {
        let mut record = self.int(i32::try_from(bytes.as_ref().len()).unwrap_or(i32::MAX));
        record.0.put_slice(bytes.as_ref());
        record
    }

    /// Begins a part of a `multi`, or ends it.
    fn part(self, operation: i32) -> Record {
        self.int(operation).flag(operation == NONE).int(NONE)
    }
}

pub(super) struct Connection {
    stream: BufReader<Stream>,
    requests: i32,
}

impl Connection {
    pub(super) async fn open(stream: Stream) -> Result<Connection, Disconnected> {
        let mut connection = Connection { stream: BufReader::new(stream), requests: 0 };
        // The protocol's version, the last change seen, the timeout, no session yet and no password, not read-only.
        let hello =
            Record::default().int(0).long(0).int(SESSION_MS).long(0).bytes([0; 16]).flag(false);
        connection.exchange(&[hello]).await?;
        Ok(connection)
    }

    pub(super) async fn send(
        &mut self,
        request: Request<'_>,
        values: Values,
    ) -> Result<Verdict, Disconnected> {
        let (operation, key) = match request {
            Request::One(operation, key) => (operation, key),
            Request::PutAll(&[key]) => (Operation::Put, key),
            Request::PutAll(_) => return Ok(Verdict::Failed("not_implemented".to_owned())),
        };
        let path = format!("/{}", key_name(key).replace('/', "-"));
        let set = |record: Record| record.bytes(&path).bytes(values.of(key)).int(ANY_VERSION);
        let error = match operation {
            // A read after `sync` is the freshest that ZooKeeper has.
            Operation::Get => {
                let requests =
                    [self.begin(SYNC).bytes(&path), self.begin(GET_DATA).bytes(&path).flag(false)];
                self.call(&requests).await?.0
            }
            Operation::Put => {
                let request = set(self.begin(SET_DATA));
                match self.call(&[request]).await?.0 {
                    NO_NODE => self.create(&path, &values.of(key)).await?,
                    error => error,
                }
            }
            // It can't compare values, so this checks that the node exists.
            Operation::Transaction => {
                let check = self.begin(MULTI).part(CHECK).bytes(&path).int(ANY_VERSION);
                let (error, mut results) =
                    self.call(&[set(check.part(SET_DATA)).part(NONE)]).await?;
                if error == 0 && results.try_get_i32()? == NONE {
                    return Ok(Verdict::Failed("check_failed".to_owned()));
                }
                error
            }
            Operation::Range | Operation::Update => {
                return Ok(Verdict::Failed("not_implemented".to_owned()));
            }
        };
        Ok(match error {
            0 => Verdict::Done,
            NO_NODE => Verdict::Failed("key_not_found".to_owned()),
            error => Verdict::Failed(format!("zookeeper_{}", error.unsigned_abs())),
        })
    }

    async fn create(&mut self, path: &str, value: &str) -> Result<i32, Disconnected> {
        let node = self.begin(CREATE).bytes(path).bytes(value);
        let open_to_all = node.int(1).int(ALL_PERMISSIONS).bytes("world").bytes("anyone");
        Ok(self.call(&[open_to_all.int(0)]).await?.0)
    }

    fn begin(&mut self, operation: i32) -> Record {
        self.requests = self.requests % i32::MAX + 1;
        Record::default().int(self.requests).int(operation)
    }

    /// The error and the body of the last answer.
    async fn call(&mut self, requests: &[Record]) -> Result<(i32, Bytes), Disconnected> {
        let mut answer = self.exchange(requests).await?;
        let (_request, _change) = (answer.try_get_i32()?, answer.try_get_i64()?);
        Ok((answer.try_get_i32()?, answer))
    }

    /// Sends requests together, and gives the last one's answer.
    async fn exchange(&mut self, requests: &[Record]) -> Result<Bytes, Disconnected> {
        let frames =
            requests.iter().fold(Record::default(), |frames, request| frames.bytes(&request.0));
        self.stream.write_all(&frames.0).await?;
        let mut answer = Vec::new();
        for _ in requests {
            let length = self.stream.read_u32().await?;
            if length > ANSWER_LIMIT {
                return Err(Disconnected);
            }
            answer.resize(length as usize, 0);
            self.stream.read_exact(&mut answer).await?;
        }
        Ok(answer.into())
    }
}
