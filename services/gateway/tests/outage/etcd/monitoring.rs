//! The probes and the metrics of a gateway without a cluster.

use std::time::Duration;

use plinth_etcd::Code;
use tokio::time::sleep;

use super::{Gateway, KEEP_ALIVE, MEMBER_LIST, status};

/// Returns the status and the body of a response.
async fn get(gateway: &Gateway, path: &str, header: &str) -> (u16, String) {
    let response = gateway.exchange(&format!("GET {path} HTTP/1.0\r\n{header}\r\n")).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[tokio::test(start_paused = true)]
async fn probes_list_their_checks_and_only_health_has_json() {
    let gateway = Gateway::start("url").await;

    let (code, text) = get(&gateway, "/readyz", "").await;
    assert_eq!(code, 503);
    assert!(text.starts_with("[+]data_corruption ok\n[-]serializable_read failed: "), "{text}");
    for (path, expected) in [
        ("/livez", "ok\n"),
        ("/livez/serializable_read?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz?exclude=serializable_read&exclude=linearizable_read", "ok\n"),
    ] {
        for accept in ["accept: */*\r\n", "accept: application/json\r\n"] {
            assert_eq!(get(&gateway, path, accept).await, (200, expected.to_owned()));
        }
    }
    assert_eq!(get(&gateway, "/readyz/unknown", "").await.0, 404);

    for (path, expected, health) in
        [("/health?serializable=true", 200, "true"), ("/health", 503, "false")]
    {
        let (code, json) = get(&gateway, path, "").await;
        assert!(code == expected && json.contains(&format!(r#""health":"{health}""#)), "{json}");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_are_counted_by_their_results_and_unknown_values_are_absent() {
    let gateway = Gateway::start("url").await;
    let client = gateway.client().await;

    assert_eq!(client.call(MEMBER_LIST).await.0, Code::Ok);
    let _open = client.open_stream(&[]).await;
    let _cancelled = client.send(KEEP_ALIVE, &[], b"", Some(Duration::from_secs(1))).await;
    let put = client.send("/etcdserverpb.KV/Put", &[], b"\0\0\0\0\x03\x0a\x01k", None).await;
    assert_eq!(status(put).await.0, Code::Unavailable);
    sleep(Duration::from_secs(10)).await;

    let (_, text) = get(&gateway, "/metrics", "").await;
    let total = |parts: &[&str]| {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let samples = samples.filter(|line| parts.iter().all(|part| line.contains(*part)));
        let values = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        values.reduce(|sum, value| sum + value)
    };

    let handled = "grpc_server_handled_total";
    assert_eq!(total(&[handled, r#"grpc_code="OK",grpc_method="MemberList""#]), Some(1));
    assert_eq!(total(&[handled, r#"grpc_code="Unavailable",grpc_method="Put""#]), Some(1));
    assert_eq!(total(&["grpc_server_handling_seconds_count"]), Some(2));
    assert_eq!(total(&["etcd_server_proposals_failed_total"]), Some(1));
    assert_eq!(total(&["etcd_network_client_grpc_received_bytes_total"]), Some(13));

    // etcd's dashboard takes this difference for the open streams.
    let streams = r#"grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream""#;
    assert_eq!(total(&["grpc_server_started_total", streams]), Some(2));
    assert_eq!(total(&[handled, streams]), Some(1));

    assert_eq!(total(&["etcd_server_has_leader"]), Some(0));
    assert_eq!(total(&["etcd_mvcc_db_total_size_in_bytes"]), None);
}
