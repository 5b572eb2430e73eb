//! Advises the operator of an upgraded cluster to raise its format level. No I/O.
//!
//! The advice is a notice and not a finding: the cluster works as it did before the upgrade, so scripts and alerts that
//! treat every finding as a fault must stay quiet.

use std::collections::BTreeSet;

use plinth_api::config_change::ReportedNodes;
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::foreman::NodeReport;
use plinth_system_config::{
    FORMAT_LEVEL, Feature, LevelError, Recorded, SERVED_LEVEL, SystemConfig,
};
use plinth_types::{NodeId, ServiceRef};

use super::wording::list;

const NEEDED_MAPPINGS: &str = "Before that, check `plinth users issuer`: from level 28 on, an administrator needs a mapping \
    (--map), and so does every subject of an issuer that has mappings";

/// Returns a notice if the cluster serves below the newest level. `reports` is none if the
/// coordinators did not respond. `public` is as in [`lockout`].
pub(super) fn notice(
    recorded: &Recorded,
    reports: Option<&[NodeReport]>,
    public: &BTreeSet<NodeId>,
) -> Option<Finding> {
    // The first recovery raises a level below the served one, so that needs no advice.
    let level = recorded.config.format_level;
    if !(SERVED_LEVEL..FORMAT_LEVEL).contains(&level) {
        return None;
    }
    // Apply the director's own rule, so that status recommends the command only if it would be accepted.
    let verdict = reports.map(|reports| {
        let readers = ReportedNodes::from_iter(reports).readers;
        recorded.raised(FORMAT_LEVEL, &readers, &BTreeSet::new()).map(drop)
    });
    let mut notice = describe(level, verdict, lockout(&recorded.config, FORMAT_LEVEL, public));

    // Status is also shown to callers who may not see the issuers' names.
    if !recorded.config.issuers.is_empty() && !recorded.config.supports(Feature::ClosedByDefault) {
        notice.action = notice.action.map(|action| format!("{action}. {NEEDED_MAPPINGS}"));
    }
    Some(notice)
}

/// Returns why the level must not be raised to `level`, if gateways would then begin to refuse their anonymous callers.
/// `public` has the nodes whose gateways do so in a cluster that nobody has opened or closed.
pub fn lockout(
    config: &SystemConfig<ServiceRef>,
    level: u32,
    public: &BTreeSet<NodeId>,
) -> Option<String> {
    let feature = Feature::ClosedByDefault;
    let is_enabled_now = feature.is_in(level) && !config.supports(feature);
    if !is_enabled_now || !config.is_undecided() || public.is_empty() {
        return None;
    }

    let place = if config.backups.standby().is_some() { " at the primary" } else { "" };
    Some(format!(
        "first run `plinth users enable`{place} to close the cluster, or `plinth users disable` to keep it open: from level {} \
         on, the gateways of {} would refuse anonymous callers, because other machines can reach them",
        feature.level(),
        list(&Vec::from_iter(public)),
    ))
}

/// `verdict` is the director's response to an order to raise the level, if that is known.
fn describe(
    level: u32,
    verdict: Option<Result<(), LevelError>>,
    lockout: Option<String>,
) -> Finding {
    let missing = Feature::missing_at(level).map(Feature::subject);
    let effect = format!("level {FORMAT_LEVEL} enables {}", list(&Vec::from_iter(missing)));
    let can_be_raised = matches!(verdict, Some(Ok(()))) && lockout.is_none();
    let mut nodes: Vec<NodeId> = Vec::new();
    let action = match verdict {
        // The command names the level, because without one it selects the newest that any node supports.
        Some(Ok(())) => lockout.unwrap_or_else(|| {
            format!("run `plinth config raise {FORMAT_LEVEL}`; this cannot be undone")
        }),
        Some(Err(LevelError::Unreadable { nodes: blocking, .. })) => {
            nodes.extend(blocking.into_iter().map(|(node, _)| node));
            format!("first start or upgrade every process on {}", list(&nodes))
        }
        Some(Err(error)) => error.to_string(),
        None => "check again when the coordinators respond".to_owned(),
    };
    let outlook = if can_be_raised {
        format!("can be raised to {FORMAT_LEVEL}")
    } else {
        "cannot be raised yet".to_owned()
    };
    let cause = format!("the format level is {level}, and {outlook}");
    let notice = Finding::new(FindingKind::FormatLevel, cause);
    notice.blaming(&nodes).effect(effect).action(action)
}

#[cfg(test)]
mod tests {
    use plinth_system_config::NotReading;

    use super::*;

    #[test]
    fn the_notice_names_the_command_and_the_missing_features() {
        let notice = describe(SERVED_LEVEL, Some(Ok(())), None);
        let text = notice.to_string();
        assert_eq!(notice.severity, "info", "{text}");
        assert!(text.contains(Feature::SignedExtremes.subject()), "{text}");
        assert!(text.contains(&format!("`plinth config raise {FORMAT_LEVEL}`")), "{text}");
    }

    #[test]
    fn the_command_is_withheld_until_every_node_supports_the_level() {
        let nodes = vec![
            ("node-2".parse().unwrap(), NotReading::UpTo(SERVED_LEVEL)),
            ("node-3".parse().unwrap(), NotReading::Silent),
        ];
        let refused = Err(LevelError::Unreadable { level: FORMAT_LEVEL, nodes });
        for (verdict, phrase) in [(Some(refused), "node-2 and node-3"), (None, "coordinators")] {
            let text = describe(SERVED_LEVEL, verdict, None).to_string();
            assert!(text.contains(phrase), "{text}");
            assert!(text.contains("cannot be raised yet") && !text.contains("plinth"), "{text}");
        }
    }
}
