//! `plinth members`: lists, adds and removes coordinators. The list is available during an outage.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use plinth_api::ErrorCode;
use plinth_api::coordinator::{MEMBERS, Members};
use plinth_api::director::LiveLayout;
use plinth_api::gateway::ClusterStatus;
use plinth_api::members::ADD_MEMBER;
use plinth_types::ServiceRef;
use serde::Deserialize as _;
use serde_json::Value;

use crate::connection::confirm::confirm;
use crate::connection::request::{ANSWER, Answer, Sent, exchange, failed};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::{listing, note, say};
use crate::shared::change::{dry_run_query, report};
use crate::shared::document::{self, ask, census, is_down};

/// The flags of `plinth members`.
#[derive(Args, Clone, Debug)]
pub struct MembersArgs {
    /// As for every command that asks a cluster.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; by default show them
    #[command(subcommand)]
    pub action: Option<MembersAction>,
}

/// What `plinth members` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum MembersAction {
    /// Lists the coordinators, which is the default
    List,
    /// Adds a coordinator, which must already be running
    Add {
        /// The coordinator, such as coordinator-1@node-4
        service: ServiceRef,
        /// Its address, as host:port
        address: String,
        /// Validate and show the change without applying it
        #[arg(long)]
        dry_run: bool,
    },
    /// Removes a coordinator
    Remove {
        /// The coordinator, such as coordinator-1@node-1
        service: ServiceRef,
        /// Validate and show the change without applying it
        #[arg(long)]
        dry_run: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// How long a change of the coordinators may take: a newcomer is given their log first.
const MEMBERSHIP_CHANGE: Duration = Duration::from_secs(60);

/// Lists the coordinators, or adds or removes one and prints what became of it.
pub(crate) fn members(MembersArgs { ask: args, action }: &MembersArgs) -> ExitCode {
    let action = action.as_ref().unwrap_or(&MembersAction::List);
    let body;
    let (path, sent) = match action {
        MembersAction::List => return list_members(args),
        MembersAction::Add { service, address, dry_run } => {
            body = serde_json::json!({ "service": service, "address": address });
            (format!("{}{}", ADD_MEMBER.path, dry_run_query(*dry_run)), Sent::Post(&body))
        }
        MembersAction::Remove { service, dry_run, confirm: flags } => {
            let effect = format!("remove {service} from the coordinators");
            if !dry_run && let Err(refused) = confirm(args, *flags, || Ok(Some(effect))) {
                return failed(refused);
            }
            (format!("/v1/members/{service}{}", dry_run_query(*dry_run)), Sent::Delete)
        }
    };
    report(args, exchange(args, &path, &sent, MEMBERSHIP_CHANGE), member_ordered)
}

/// What became of an order about the membership, for people.
fn member_ordered(document: &Value) -> String {
    let text = |name: &str| document.get(name).and_then(Value::as_str).unwrap_or_default();
    let number = document.get("config_version").map(Value::to_string).unwrap_or_default();
    let service = text("service");
    let is_member = document.get("member").and_then(Value::as_bool).unwrap_or_default();
    let (is, verb) = if is_member { ("a member", "added") } else { ("not a member", "removed") };
    let words = match text("state") {
        "dry_run" => format!("{service} would be {verb}; nothing was done"),
        "unchanged" => format!("no change: {service} is {is} in configuration {number}"),
        "recorded" => format!(
            "{service} is {is} in configuration {number}, which the coordinators have recorded; the next epoch will store it"
        ),
        _ => format!("{service} is {is}; configuration {number} is durable"),
    };
    let members = document.get("members").and_then(Value::as_array).cloned();
    let name = |member: &Value| Some(member.get("service")?.as_str()?.to_owned());
    let names: Vec<String> = members.iter().flatten().filter_map(name).collect();
    let note = document.get("note").and_then(Value::as_str).map(|note| format!("\n{note}"));
    format!("{words}\nmembers: {}{}", names.join(", "), note.unwrap_or_default())
}

/// Prints the coordinators. Without a majority the list cannot be confirmed, so the last known one is printed.
fn list_members(args: &AskArgs) -> ExitCode {
    if args.json {
        return document::show(args, MEMBERS.path, |_| None);
    }
    match exchange(args, MEMBERS.path, &Sent::Nothing, ANSWER) {
        Ok(Answer { document, .. }) => {
            say(&describe_members(&document).unwrap_or_else(|| document::table(&document)));
        }
        Err(refused) => {
            let known = refused.is(ErrorCode::NoQuorum).then(|| last_known_members(args));
            let Some(known) = known.flatten() else { return failed(refused) };
            note!("warning: no majority of the coordinators responds; this list may be outdated");
            say(&known);
        }
    }
    ExitCode::SUCCESS
}

/// Lists the coordinators of the gateway's last layout or, if it has started during the outage, of any coordinator's status.
fn last_known_members(args: &AskArgs) -> Option<String> {
    let members: Vec<(ServiceRef, Option<String>)> = match ask::<LiveLayout>(args, "/v1/layout") {
        Some(live) => {
            let members = live.recorded.config.coordinators.into_iter();
            members.map(|member| (member.service, member.address)).collect()
        }
        None => {
            let members = ask::<ClusterStatus>(args, "/v1/status")?.coordinator?.members;
            members.into_iter().map(|service| (service, None)).collect()
        }
    };
    let census = census(args).unwrap_or_default();
    let rows = members.iter().map(|(service, address)| {
        let state = if is_down(&census, service) { "down" } else { "member" };
        [service.to_string(), address.as_deref().unwrap_or("-").to_owned(), state.to_owned()]
    });
    (!members.is_empty()).then(|| listing(["coordinator", "address", "state"], rows))
}

/// The coordinators, and who comes or goes.
fn describe_members(document: &Value) -> Option<String> {
    let Members { members, next_members, .. } = Members::deserialize(document).ok()?;
    let changes = !next_members.is_empty();
    let newcomers = next_members.iter().filter(|next| !members.contains(next));
    let rows = members.iter().chain(newcomers).map(|member| {
        let state = match (members.contains(member), next_members.contains(member)) {
            (false, _) => "joining",
            (true, false) if changes => "leaving",
            (true, _) => "member",
        };
        [member.service.to_string(), member.address.clone(), state.to_owned()]
    });
    Some(listing(["coordinator", "address", "state"], rows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::tests::words;

    #[test]
    fn an_order_about_the_membership_is_told_in_words() {
        let told = |state: &str, member: bool, note: Option<&str>| {
            member_ordered(&json!({"state": state, "service": "coordinator-1@node-4",
                "member": member, "config_version": 8, "note": note,
                "members": [{"service": "coordinator-1@node-1", "raft_id": 1, "address": "a:1"}]}))
        };
        assert_eq!(
            told("durable", true, Some("think")),
            "coordinator-1@node-4 is a member; configuration 8 is durable\nmembers: coordinator-1@node-1\nthink"
        );
        assert!(told("dry_run", false, None).contains("would be removed; nothing was done"));
        assert!(told("unchanged", false, None).contains("is not a member in"));
    }

    #[test]
    fn members_come_and_go() {
        let member = |name: &str| json!({"service": name, "raft_id": 1, "address": "a:1"});
        let (stays, goes, comes) = ("coordinator-1@a", "coordinator-1@b", "coordinator-1@c");
        let group = "0123456789abcdef0123456789abcdef";
        let told = |next: &[Value]| {
            let members = [member(stays), member(goes)];
            let document = json!({"group": group, "members": members, "next_members": next});
            words(&describe_members(&document).unwrap()).split_off(1)
        };
        assert_eq!(told(&[]), ["coordinator-1@a a:1 member", "coordinator-1@b a:1 member"]);
        assert_eq!(
            told(&[member(stays), member(comes)]),
            [
                "coordinator-1@a a:1 member",
                "coordinator-1@b a:1 leaving",
                "coordinator-1@c a:1 joining"
            ]
        );
    }
}
