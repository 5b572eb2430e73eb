//! Python's grpcio, which stands for every client of gRPC's C core.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_etcd::Plinth;
use plinth_test_processes::python;

use crate::Outcome;

/// Writes and reads a key until every endpoint has responded, and watches it meanwhile.
const CLIENT: &str = r#"
import queue, sys, time
import grpc
from harness import etcd
from harness.protobuf import content, integer

endpoints = sys.argv[1:]
options = [("grpc.lb_policy_name", "round_robin"), ("grpc.enable_http_proxy", 0)]
with grpc.insecure_channel("ipv4:" + ",".join(endpoints), options) as channel:
    put, get = channel.unary_unary(etcd.PUT), channel.unary_unary(etcd.RANGE)
    requests = queue.Queue()
    requests.put(etcd.watch(b"key"))
    watch = channel.stream_stream(etcd.WATCH)(iter(requests.get, None), timeout=60)
    assert integer(next(watch), 3), "the watch was not created"

    # Later calls on a connection take their headers from the dynamic table.
    members, deadline = [], time.monotonic() + 60
    while len(set(members)) < len(endpoints) or len(members) < 5 * len(endpoints):
        assert time.monotonic() < deadline, members
        value = b"%d" % len(members)
        members.append(integer(put(etcd.put(b"key", value), timeout=60), 1, 2))
        assert content(get(etcd.span(b"key"), timeout=60), 2, 5) == value
        assert content(next(watch), 11, 2, 5) == value
    requests.put(None)
"#;

/// The C core sends the whole list of endpoints as the `:authority`.
#[test]
fn grpcio_uses_every_endpoint_of_its_target() -> Outcome {
    let plinth = Plinth::start(&["up", "--nodes", "3", "--one-process"])?;
    let urls = &plinth.cluster.ready.etcd;
    assert_eq!(urls.len(), 3);

    let output = Command::new(python()?)
        .args(["-B", "-c", CLIENT])
        .args(urls.iter().map(|url| url.trim_start_matches("http://")))
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../trials"))
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
