//! Pins the stored records and the calls to the JSON of openraft 0.9.26, which Plinth 0.5.0 uses.

use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _, RaftStateMachine as _};
use openraft::type_config::TypeConfigExt as _;
use openraft::{RaftSnapshotBuilder as _, StorageError};
use plinth_runtime::Runtime;
use plinth_store::{Disk as _, DiskDelays, SimulatedDisk};
use serde::de::DeserializeOwned;

use super::*;
use crate::config::SNAPSHOT_CHUNK_BYTES;
use crate::founding::TABLES;
use crate::raft::snapshots::chunks;
use crate::raft::{
    COMMITTED_KEY, Entry, IncomingSnapshot, LOG_TABLE, LogStore, META_TABLE, Machine, PURGED_KEY,
    SNAPSHOT_KEY, Snapshot, SnapshotMeta, VOTE_KEY,
};

const VOTE: &str = r#"{"leader_id":{"term":2,"node_id":7},"committed":true}"#;
const FIRST: &str = r#"{"leader_id":{"term":0,"node_id":0},"index":0}"#;
const SECOND: &str = r#"{"leader_id":{"term":2,"node_id":7},"index":1}"#;
const MEMBERS: &str = concat!(
    r#"{"configs":[[7],[8]],"nodes":{"7":{"service":"coordinator-1@a","address":"a:1"},"#,
    r#""8":{"service":"coordinator-1@b","address":"b:1"}}}"#,
);

fn text(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap()
}

/// Decodes the JSON, and asserts that the value is encoded to the same bytes.
fn pinned<T: Serialize + DeserializeOwned>(json: &str) -> T {
    let value = serde_json::from_str(json).unwrap();
    assert_eq!(text(&value), json);
    value
}

fn entries() -> [String; 2] {
    [
        format!(r#"{{"log_id":{FIRST},"payload":{{"Membership":{MEMBERS}}}}}"#),
        format!(r#"{{"log_id":{SECOND},"payload":"Blank"}}"#),
    ]
}

fn stored_members() -> String {
    format!(r#"{{"log_id":{FIRST},"membership":{MEMBERS}}}"#)
}

fn snapshot_of(bytes: Vec<u8>) -> Snapshot {
    let meta =
        SnapshotMeta { last_log_id: pinned(SECOND), last_membership: pinned(&stored_members()) };
    Snapshot { meta, snapshot: bytes }
}

#[tokio::test]
async fn stored_records_keep_their_bytes() {
    let disk = SimulatedDisk::new("machine", Runtime::real().random(), DiskDelays::none(), None);
    let store = disk.open_journal("/store".as_ref(), TABLES).await.unwrap().store;
    let stored = |table, key: &[u8]| {
        String::from_utf8(store.get(table, key).unwrap().unwrap().to_vec()).unwrap()
    };
    let decoded = || entries().map(|entry| pinned::<Entry>(&entry));

    let mut log = LogStore::new(Arc::clone(&store));
    log.save_vote(&pinned(VOTE)).await.unwrap();
    log.blocking_append(decoded()).await.unwrap();
    log.save_committed(pinned(SECOND)).await.unwrap();
    assert_eq!([0u64, 1].map(|index| stored(LOG_TABLE, &index.to_be_bytes())), entries());
    log.purge(pinned(FIRST)).await.unwrap();
    let records = [VOTE_KEY, COMMITTED_KEY, PURGED_KEY].map(|key| stored(META_TABLE, key));
    assert_eq!(records, [VOTE, SECOND, FIRST]);

    let (mut machine, states) = Machine::open(Arc::clone(&store)).unwrap();
    machine.apply(futures::stream::iter(decoded().map(|entry| Ok((entry, None))))).await.unwrap();
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let (members, state) = (stored_members(), text(&*states.borrow()));
    let image = format!(r#"{{"applied":{SECOND},"membership":{members},"state":{state}}}"#);
    assert_eq!(stored(META_TABLE, SNAPSHOT_KEY), image);
    assert_eq!(snapshot.snapshot, image.as_bytes());
}

#[test]
fn appends_and_votes_keep_their_json() {
    let entries = entries().join(",");
    pinned::<AppendEntriesRequest<TypeConfig>>(&format!(
        r#"{{"vote":{VOTE},"prev_log_id":null,"entries":[{entries}],"leader_commit":{FIRST}}}"#
    ));
    pinned::<VoteRequest>(&format!(r#"{{"vote":{VOTE},"last_log_id":{SECOND}}}"#));
    let granted = format!(r#"{{"Ok":{{"vote":{VOTE},"vote_granted":true,"last_log_id":null}}}}"#);
    assert!(pinned::<VoteAnswer>(&granted).unwrap().vote_granted);

    let (prev, last) = (pinned::<LogId>(FIRST), pinned(SECOND));
    let decode = |json: &str| pinned::<AppendAnswer>(json).unwrap().into_result(Some(prev), last);
    let higher = format!(r#"{{"Ok":{{"HigherVote":{VOTE}}}}}"#);
    for (json, result) in [
        (r#"{"Ok":"Success"}"#, Ok(last)),
        (r#"{"Ok":"Conflict"}"#, Err(AppendError::Conflict { log_id: prev, hint: None })),
        (&higher, Err(AppendError::HigherVote(pinned(VOTE)))),
    ] {
        assert_eq!(text(&AppendAnswer::Ok(AppendResponse::of(&result))), json);
        assert_eq!(decode(json), Some(result));
    }
    assert_eq!(decode(&format!(r#"{{"Ok":{{"PartialSuccess":{FIRST}}}}}"#)), Some(Ok(Some(prev))));
}

#[test]
fn snapshot_calls_keep_their_json() {
    let members = stored_members();
    let meta = format!(
        r#"{{"last_log_id":{SECOND},"last_membership":{members},"snapshot_id":"T2-N7-1"}}"#
    );
    let whole = format!(r#"{{"vote":{VOTE},"meta":{meta},"offset":0,"data":[1,2],"done":true}}"#);
    let sent: Vec<_> = chunks(pinned(VOTE), &snapshot_of(vec![1, 2])).map(|it| text(&it)).collect();
    assert_eq!(sent, [whole.as_str()]);
    assert!(pinned::<SnapshotAnswer>(&format!(r#"{{"Ok":{{"vote":{VOTE}}}}}"#)).is_ok());

    let late = SnapshotChunk { offset: 5, ..pinned(&whole) };
    let refusal = IncomingSnapshot::default().add(late).unwrap_err();
    let mismatch = concat!(
        r#"{"Err":{"APIError":{"SnapshotMismatch":{"expect":{"id":"T2-N7-1","offset":0},"#,
        r#""got":{"id":"T2-N7-1","offset":5}}}}}"#,
    );
    assert_eq!(text(&SnapshotAnswer::Err(RemoteError::Refused(refusal))), mismatch);
    assert!(pinned::<SnapshotAnswer>(mismatch).is_err());
}

#[test]
fn fatal_errors_keep_their_json() {
    for (fatal, json) in [
        (Fatal::Stopped, r#"{"Err":{"Fatal":"Stopped"}}"#),
        (Fatal::Panicked, r#"{"Err":{"Fatal":"Panicked"}}"#),
    ] {
        assert_eq!(text(&AppendAnswer::Err(fatal.into())), json);
        assert!(pinned::<AppendAnswer>(json).is_err());
    }

    let error =
        StorageError::<TypeConfig>::write_logs(TypeConfig::err_from_string("the disk is full"));
    let expected = json!({"Err": {"Fatal": {"StorageError": {"IO": {"source": {
        "subject": "Store",
        "verb": "Write",
        "source": {"typ": null, "msg": error.to_string(), "source": null, "context": [], "backtrace": null},
        "backtrace": null,
    }}}}}});
    assert_eq!(json!(AppendAnswer::Err(Fatal::StorageError(error).into())), expected);
    assert!(serde_json::from_value::<AppendAnswer>(expected).unwrap().is_err());
}

#[test]
fn a_snapshot_is_assembled_only_from_consecutive_chunks_of_one_leader() {
    let bytes: Vec<u8> = (0..251).cycle().take(2 * SNAPSHOT_CHUNK_BYTES + 1).collect();
    let sent: Vec<_> = chunks(pinned(VOTE), &snapshot_of(bytes.clone())).collect();
    let incoming = IncomingSnapshot::default();
    let add = |number: usize| incoming.add(sent[number].clone());

    assert!(add(0).unwrap().is_none());
    assert!(add(2).is_err());
    assert!(incoming.add(SnapshotChunk { vote: Vote::new(3, 8), ..sent[1].clone() }).is_err());
    for repeated in [1, 1] {
        assert!(add(repeated).unwrap().is_none());
    }
    assert!(add(2).unwrap().unwrap().snapshot == bytes);
}
