//! Requests that schemathesis makes of the documents, right and wrong ones: no answer is a server
//! error or undocumented, and every operation is reached.
//!
//! The services are alone, as in the other tests here, and an admitted caller may tell them
//! anything: a director's assignment that makes no sense ends a service, as it should, and then the
//! next one takes its place. A panic is never an answer. A gateway alone would say no more than that
//! it is alone, so it has a cluster.

use std::process::{Command, Stdio};

use plinth_service::Exit;
use plinth_test_contract::{Alone, Caller, Schemathesis};
use plinth_test_processes::cluster::free_port;
use plinth_test_processes::{Cluster, executable};
use plinth_types::ServiceKind;

async fn holds(kind: ServiceKind) {
    let service = Alone::start(kind).await.expect("a service");
    let url = service.url().to_owned();
    // Services take more of each other than they promise, so that two releases get on.
    let arguments = ["--exclude-checks", "negative_data_rejection"].map(str::to_owned).to_vec();
    let run = Schemathesis { kind, url, caller: Caller::Service, arguments };
    let result = tokio::task::spawn_blocking(move || run.run()).await.expect("no panic");
    result.unwrap_or_else(|report| panic!("{report}"));
    for end in service.ends() {
        assert_ne!(end.status, Exit::PANIC, "{}", end.reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator() {
    holds(ServiceKind::Coordinator).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn director() {
    holds(ServiceKind::Director).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreman() {
    holds(ServiceKind::Foreman).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sequencer() {
    holds(ServiceKind::Sequencer).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_proxy() {
    holds(ServiceKind::CommitProxy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resolver() {
    holds(ServiceKind::Resolver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log() {
    holds(ServiceKind::Log).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn storage() {
    holds(ServiceKind::Storage).await;
}

/// The operations that end the epoch under all others, and again before the next one is ready, and those that lock
/// out callers without a token: they come last. Whatever parameters are made of it, the cluster serves.
const ENDING: [&str; 9] = [
    "patch_config",
    "begin_recovery",
    "begin_import",
    "abandon_import",
    "split_shards",
    "refuse_writes",
    "accept_writes",
    "add_user",
    "switch_authentication",
];

#[test]
fn gateway() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut dev = Command::new(executable().expect("the executable"));
    let port = free_port().expect("a port").to_string();
    dev.args(["dev", "--nodes", "1", "--json", "--gateway-port", &port, "--data-dir"]);
    dev.arg(directory.path()).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let cluster = Cluster::run(dev, directory.path()).expect("a cluster");
    let token = std::fs::read_to_string(directory.path().join("admin-token")).expect("a token");
    let run = |arguments| {
        let run = Schemathesis {
            kind: ServiceKind::Gateway,
            url: cluster.gateway().expect("a gateway").to_owned(),
            caller: Caller::Administrator(token.trim().to_owned()),
            arguments,
        };
        run.run().unwrap_or_else(|report| panic!("{report}"));
    };
    let exclude = |id: &&str| ["--exclude-operation-id".to_owned(), (*id).to_owned()];
    run(ENDING.iter().flat_map(exclude).collect());
    for operation in ENDING {
        run(vec!["--include-operation-id".to_owned(), operation.to_owned()]);
    }
    // Whatever it was asked, it serves.
    cluster.ready_above(0).expect("ready");
    let url = format!("{}/v1/keys/after", cluster.gateway().expect("a gateway"));
    let write = cluster.http().put(url).bearer_auth(token.trim()).body("all");
    let status = write.send().expect("an answer").status();
    assert!(status.is_success(), "{status}");
    cluster.stop().expect("a clean stop");
}
