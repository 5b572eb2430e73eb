//! Reports gateways that serve callers without credentials. No I/O.

use plinth_access::openness::Openness;
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::foreman::NodeReport;
use plinth_system_config::SystemConfig;
use plinth_types::{NodeId, ServiceRef};

use super::wording::list;

/// Returns a notice if strangers can use the keys at this gateway, or if it only seems to protect them.
pub(super) fn open_cluster(
    config: &SystemConfig<ServiceRef>,
    gateway: &Openness,
) -> Option<Finding> {
    let (cause, action) = if gateway.serves_anonymous(config) {
        let address = gateway.public_address?;
        let action = if !gateway.has_secret {
            "restart the nodes with --secret-file and --admin-token-file, and add a user"
        } else if config.users.is_empty() {
            "add a user with `plinth users add`"
        } else {
            "run `plinth users enable`"
        };
        (
            format!("the cluster requires no credentials, and this gateway listens on {address}"),
            action,
        )
    } else if gateway.has_secret {
        return None;
    } else {
        let cause = "this gateway asks for credentials, but has no secret, so any caller can pass for a service";
        (cause.to_owned(), "restart the nodes with --secret-file and --admin-token-file")
    };

    let notice = Finding::new(FindingKind::ClusterOpen, cause);
    Some(notice.effect("anyone who reaches it can read and write all keys").action(action))
}

/// Returns a finding if some gateways require credentials, while others serve the same keys to anyone.
pub(super) fn open_gateways(
    config: &SystemConfig<ServiceRef>,
    reports: &[NodeReport],
) -> Option<Finding> {
    let nodes_with = |flag: bool| -> Vec<NodeId> {
        let matching = reports.iter().filter(|report| report.requires_credentials == Some(flag));
        matching.map(|report| report.node.clone()).collect()
    };
    let (protected, open) = (nodes_with(true), nodes_with(false));
    if !config.is_open() || protected.is_empty() || open.is_empty() {
        return None;
    }

    let cause =
        format!("--etcd-client-ca is set on {}, but not on {}", list(&protected), list(&open));
    let finding = Finding::new(FindingKind::GatewayOpen, cause)
        .effect("anyone who reaches a gateway without it can read and write all keys")
        .action("set the flag on every node, add a user, or run `plinth config set require_credentials=1`");
    Some(finding.blaming(&open))
}
