//! `plinth layout`: the services of the latest epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use plinth_api::director::LiveLayout;
use plinth_types::{Pid, ServiceKind, ServiceRef};
use serde::Deserialize as _;
use serde_json::Value;

use crate::flags::AskArgs;
use crate::output::cells::comma_separated;
use crate::output::listing;
use crate::shared::document;

/// Prints the services of the latest epoch.
pub(crate) fn layout(args: &AskArgs) -> ExitCode {
    document::show(args, "/v1/layout", describe_layout)
}

/// The services of the latest epoch, and their nodes. Logs and storages with the tags that they have.
fn describe_layout(document: &Value) -> Option<String> {
    let live = LiveLayout::deserialize(document).ok()?;
    let layout = &live.recorded.config.layout;
    let pids: BTreeMap<&ServiceRef, &Pid> =
        live.directory.iter().map(|placed| (&placed.service, &placed.pid)).collect();
    let mut seen = BTreeSet::new();
    let mut rows = Vec::new();
    for (kind, service) in layout.services() {
        // A storage of several teams comes once for each.
        if !seen.insert(service) {
            continue;
        }
        let has = match kind {
            ServiceKind::Log => {
                let log = layout.logs.iter().find(|log| log.service == *service);
                comma_separated(log.into_iter().flat_map(|log| &log.tags))
            }
            ServiceKind::Storage => {
                comma_separated(layout.storage_teams.iter().filter_map(|team| {
                    let is_member = team.members.iter().any(|member| member.service == *service);
                    let is_joining =
                        team.joining.iter().any(|newcomer| newcomer.service == *service);
                    let joins = is_joining.then(|| format!("{} (joining)", team.tag));
                    if is_member { Some(team.tag.to_string()) } else { joins }
                }))
            }
            _ => String::new(),
        };
        let pid = pids.get(service);
        let process = pid.map_or_else(|| "-".to_owned(), |pid| pid.os_pid.to_string());
        let address = pid.map_or_else(|| "down".to_owned(), |pid| pid.address.to_string());
        rows.push([service.to_string(), process, address, has]);
    }
    let text = listing(["service", "process", "address", "tags"], rows);
    let commits =
        if live.accepting_commits { "commits are accepted" } else { "commits are not accepted" };
    Some(format!("{text}\n epoch {}, {commits}", layout.epoch))
}
