//! Within an epoch, logs and storages get only the changes of the configuration.

use std::time::Duration;

use crate::testbed::Testbed;

#[test]
fn only_a_storage_that_has_missed_a_change_gets_the_whole_configuration() {
    let mut testbed = Testbed::start(1, Duration::from_millis(2));
    let sent = |testbed: &Testbed| {
        let requests = testbed.world.traffic().expect("requests are counted").requests();
        ["PATCH /v1/system_config", "PUT /v1/system_config"]
            .map(|kind| requests.get(kind).copied().unwrap_or(0))
    };
    let [deltas, whole] = sent(&testbed);
    testbed.set_parameters(&["storage_lost_ms"], 40_000);
    assert_eq!(sent(&testbed), [deltas + 6, whole], "three logs and three storages");

    // Its foreman takes longer to start it again than two changes take.
    let storage = "storage-1@node-3".parse().expect("a service");
    assert!(testbed.cluster.kill(&storage));
    testbed.set_parameters(&["storage_lost_ms"], 41_000);
    testbed.set_parameters(&["storage_lost_ms"], 42_000);
    testbed.pass(Duration::from_secs(3));
    assert_eq!(sent(&testbed)[1], whole + 1);
}
