//! The metrics of services other than the gateway.

use futures::future::join_all;
use plinth_test_simulation::Fate;
use plinth_types::ServiceKind;

use crate::testbed::Testbed;
use crate::trial::{NEAR, live_layout};

#[test]
fn a_proxy_counts_each_put_of_a_group() {
    let mut testbed = Testbed::start(1, NEAR);
    let node = testbed.nodes().remove(0);
    let directory = live_layout(&mut testbed, &node).directory;
    let mut proxies = directory.iter().filter(|it| it.service.kind() == ServiceKind::CommitProxy);
    let proxy = proxies.next().expect("a proxy");
    let port = proxy.pid.address.rsplit(':').next().and_then(|it| it.parse().ok()).expect("a port");

    let counts = testbed.as_user(&proxy.service.node, async move |gateway| {
        let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let fates = join_all(keys.iter().map(|key| gateway.put(key, vec![b'v']))).await;
        assert!(fates.iter().all(|fate| matches!(fate, Fate::Committed(_))), "{fates:?}");

        let proxy = gateway.at_port(port);
        let names = ["plinth_commits_total", "plinth_commit_batch_transactions_total"];
        join_all(names.map(|name| proxy.metric(name))).await
    });

    for count in counts {
        let count = count.expect("the proxy's metric");
        assert!((100.0..120.0).contains(&count), "{count}");
    }
}
