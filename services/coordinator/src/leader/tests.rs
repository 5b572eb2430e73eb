use std::future::poll_fn;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::founding::tests::{STORE, lead_alone, node};

/// More than anything that waits between two looks is polled in a second.
const SPINS: u32 = 2_000;

/// Once Raft has stopped over its disk, what it shows never changes again, and says so at once to
/// any task that waits for a change.
#[tokio::test]
async fn a_leader_whose_raft_has_stopped_does_not_spin() {
    let (_host, disk, node) = node().await;
    let group = lead_alone(&node).await;
    node.startup.decide(crate::startup::deciding(), None);
    assert!(group.is_leading());

    assert!(disk.fail_next_sync(Path::new(STORE)));
    let command = Command::Appoint {
        service: "director-1@node-1".parse().expect("a name"),
        pid: node.env.context.pid().clone(),
        cause: "to write something".to_owned(),
        outage: None,
        above: None,
    };
    let written = timeout(Duration::from_secs(10), group.raft.client_write(command)).await;
    assert!(written.is_ok_and(|written| written.is_err()));
    let mut metrics = group.raft.metrics();
    let stopped = metrics.wait_for(|metrics| metrics.running_state.is_err());
    assert!(timeout(Duration::from_secs(10), stopped).await.is_ok());

    let (_events, told) = mpsc::channel(1);
    let mut leading = std::pin::pin!(run(Arc::clone(&node), told));
    let mut polls = 0;
    let polled = poll_fn(|cx| {
        polls += 1;
        let ended = leading.as_mut().poll(cx).is_ready();
        if ended || polls > SPINS { Poll::Ready(()) } else { Poll::Pending }
    });
    let for_a_second = timeout(Duration::from_secs(1), polled).await;
    assert!(for_a_second.is_err(), "it was polled {polls} times");
    assert!(!group.is_leading());
}

/// Founders that write the first entry at the same time must write the same one, whatever their release.
#[tokio::test]
async fn the_first_entry_names_no_member() {
    let (_host, _disk, node) = node().await;
    let group = lead_alone(&node).await;
    let first = serde_json::to_string(group.raft.metrics().borrow().membership_config.log_id());
    assert_eq!(first.unwrap(), r#"{"leader_id":{"term":0,"node_id":0},"index":0}"#);
}

#[tokio::test]
async fn a_leader_appoints_only_while_its_bootstrap_is_decided() {
    let (_host, _disk, node) = node().await;
    let group = lead_alone(&node).await;
    let (_events, received) = mpsc::channel(1);
    drop(node.env.context.scope().spawn("leader", run(Arc::clone(&node), received)));

    for is_decided in [true, false, true] {
        if is_decided {
            node.startup.decide(crate::startup::deciding(), None);
        } else {
            node.startup.undecide("another group lives");
        }

        // No node reports here, so a running appointer always has a problem.
        let follows = async {
            while node.appointer.view().problem.is_some() != is_decided {
                sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(timeout(Duration::from_secs(10), follows).await.is_ok(), "decided: {is_decided}");
        assert!(group.is_leading());
    }
}
