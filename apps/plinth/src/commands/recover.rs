//! `plinth recover`: shows what the cluster can't decide by itself, and has it done.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use plinth_api::ErrorCode;
use plinth_api::coordinator::{
    CARRY_OUT, CarryOut, Loss, NODES, Nodes, RECOVERY_PLAN, RecoveryPlan,
};
use plinth_types::NodeId;
use serde_json::{Value, json};

use crate::connection::confirm::confirm;
use crate::connection::request::{Refused, failed, request};
use crate::flags::{AskArgs, ConfirmArgs};
use crate::output::backups::{TTL_KEYS_ADVICE, restore_command};
use crate::output::cells::quoted;
use crate::output::{FAILURE, say};
use crate::shared::document;

/// The flags of `plinth recover`.
#[derive(Args, Clone, Debug)]
pub struct RecoverArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Only show the plan and its risks, which is the default
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the plan with this id, unless it has changed
    #[arg(long, value_name = "ID", conflicts_with = "dry_run")]
    pub plan: Option<String>,
    /// Nodes that are gone for good, separated by commas. Shards that only they hold are given up
    #[arg(long, value_delimiter = ',', value_name = "NODES")]
    pub without: Vec<NodeId>,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// How long the plan may take to be drawn up.
const PLANNING: Duration = Duration::from_secs(20);
/// How long it may take to be carried out.
const CARRYING_OUT: Duration = Duration::from_secs(60);

/// Shows the plan, or carries out the one shown before: operators only approve a plan that they have seen.
pub(crate) fn recover(args: &RecoverArgs) -> ExitCode {
    match try_to_recover(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failed(with_hint(args, failure)),
    }
}

/// The coordinators finish a plan even if the command dies. Whoever repeats it has not been told what comes next.
fn with_hint(args: &RecoverArgs, failure: Refused) -> Refused {
    let Some(id) = args.plan.as_ref().filter(|_| failure.is(ErrorCode::NotFound)) else {
        return failure;
    };
    let message = format!(
        "{failure}\nhint: an earlier run may have applied plan {id}; if so, follow the recovery with `plinth status`, and then restore the keys that the plan lists as losses"
    );
    failure.reworded(message)
}

/// Refuses a name in `--without` that the cluster never had. The coordinators would ignore it.
fn check_nodes_are_known(args: &RecoverArgs) -> Result<(), Refused> {
    if args.without.is_empty() {
        return Ok(());
    }
    // Coordinators that have lost the configuration know no names, and that must not prevent a recovery.
    let Some(census) = document::census(&args.ask) else { return Ok(()) };
    let Some(Nodes { ordered, .. }) = document::ask(&args.ask, NODES.path) else { return Ok(()) };
    // The census omits the nodes that are drained or removed.
    let known: BTreeSet<&str> =
        census.nodes.iter().chain(ordered.iter().map(|it| &it.node)).map(NodeId::as_str).collect();
    let Some(unknown) = args.without.iter().find(|node| !known.contains(node.as_str())) else {
        return Ok(());
    };
    let known = Vec::from_iter(known).join(", ");
    Err(Refused::new(
        FAILURE,
        format!("--without: no node {unknown} is known; the nodes are {known}"),
    ))
}

fn try_to_recover(args: &RecoverArgs) -> Result<(), Refused> {
    check_nodes_are_known(args)?;
    let gone: Vec<&str> = args.without.iter().map(NodeId::as_str).collect();
    let without = (!gone.is_empty()).then(|| gone.join(","));
    let option = |name: &str| without.as_ref().map(|it| format!("{name}{it}")).unwrap_or_default();
    let path = format!("{}{}", RECOVERY_PLAN.path, option("?without="));
    let document = request(&args.ask, &path, None, PLANNING)?;
    let plan: RecoveryPlan = serde_json::from_value(document.clone())
        .map_err(|error| Refused::new(FAILURE, format!("cannot parse the plan: {error}")))?;
    let Some(id) = args.plan.clone() else {
        if args.ask.json {
            say(&document);
        } else {
            say(&format_args!(
                "{}\nNothing was changed. To apply this plan, run: plinth recover --plan {}{} --url {} --admin-token-file FILE",
                in_words(&plan),
                plan.id,
                option(" --without "),
                args.ask.url
            ));
        }
        return Ok(());
    };
    if !args.ask.json {
        say(&in_words(&plan).trim_end());
    }
    let effect = format!("apply plan {id}, with its risks and losses");
    confirm(&args.ask, args.confirm, || Ok(Some(effect)))?;

    let request_body = serde_json::to_value(CarryOut { id, without })
        .map_err(|error| Refused::new(FAILURE, format!("cannot encode the request: {error}")))?;
    let done = request(&args.ask, CARRY_OUT.path, Some(&request_body), CARRYING_OUT)?;
    if args.ask.json {
        say(&json!({ "plan": document, "done": done }));
    } else {
        say(&"\nThe plan was applied. Follow the recovery with `plinth status`.");
        if !plan.losses.is_empty() {
            say(
                &"Once the cluster is ready, restore the keys that are listed under `losses` above.",
            );
        }
    }
    Ok(())
}

fn in_words(plan: &RecoveryPlan) -> String {
    let mut text = format!("problem: {}\nplan {}: {}\n", plan.problem, plan.id, plan.action);
    let source = serde_json::to_value(plan.source).ok();
    let source = source.as_ref().and_then(Value::as_str).unwrap_or("unknown");
    let keeper = plan.storage.as_ref().map(|keeper| format!(", kept by {keeper}"));
    text += &format!("source: {source}{}\n", keeper.unwrap_or_default());
    match &plan.recorded {
        Some(recorded) => text += &format!("configuration: {}\n", recorded.stamp()),
        None => text += "configuration: none; the cluster starts with defaults\n",
    }
    if plan.risks.is_empty() {
        text += "risks: none\n";
    } else {
        text += "risks:\n";
        for risk in &plan.risks {
            text += &format!("  - {risk}\n");
        }
    }
    if !plan.losses.is_empty() {
        text += "losses (keep writers out of a range until it is restored):\n";
        text.extend(plan.losses.iter().map(describe_loss));
        text += &format!("{TTL_KEYS_ADVICE}\n");
    }
    if plan.losses.iter().any(|loss| loss.restore_at.is_none()) {
        text += "No continuous backup is known. BACKUP is the URL of any backup of this cluster.\n";
    }
    text
}

/// Names a range of keys, what it loses, and the command that restores it.
fn describe_loss(loss: &Loss) -> String {
    let end = loss.to.as_ref().map_or_else(|| "the end".to_owned(), quoted);
    let keys = format!("keys from {} to {end}", quoted(&loss.from));
    let source = loss.restore_at.map_or_else(|| "BACKUP".to_owned(), |at| format!("--at {at}"));
    let restore = format!("{} {source}", restore_command(&loss.from, loss.to.as_ref()));
    if loss.emptied {
        return format!("  - all {keys} are lost. To restore them, run\n      {restore}\n");
    }
    // The backup follows the storages, so it is usually older than their disks and a restore would lose more.
    let (commits, condition) = match loss.kept_through {
        Some(version) => (format!("commits after version {version}"), "a later version"),
        None => ("last commits".to_owned(), "commits that the cluster lacks"),
    };
    format!(
        "  - the {keys} may lose their {commits}. Only if the backup from before the loss has {condition}, run\n      {restore} --overwrite\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use plinth_system_config::BootstrapSource;
    use plinth_types::Version;

    #[test]
    fn a_plan_in_words_names_everything() {
        let plan = RecoveryPlan {
            id: "00c0ffee".to_owned(),
            problem: "nobody knows".to_owned(),
            action: "begin anew".to_owned(),
            source: BootstrapSource::Default,
            storage: None,
            coordinators: Vec::new(),
            risks: vec!["everything".to_owned(), "more".to_owned()],
            losses: Vec::new(),
            recorded: None,
            abandoned_group: None,
        };
        let words = in_words(&plan);
        for part in ["nobody knows", "plan 00c0ffee: begin anew", "source: default", "  - more"] {
            assert!(words.contains(part), "{part} is not in {words}");
        }
    }

    #[test]
    fn each_loss_comes_with_its_restore_command() {
        let emptied = Loss {
            from: "m/".into(),
            to: Some("n'".into()),
            emptied: true,
            kept_through: None,
            restore_at: Some(Version(99)),
        };
        assert_eq!(
            describe_loss(&emptied),
            "  - all keys from 'm/' to 'n\\x27' are lost. To restore them, run\n      \
             plinth restore -e --from 'm/' --to 'n\\x27' --at 99\n"
        );
        let kept_through = Some(Version(7));
        let cut = Loss { to: None, emptied: false, kept_through, restore_at: None, ..emptied };
        let words = describe_loss(&cut);
        assert!(words.contains("to the end may lose their commits after version 7"), "{words}");
        assert!(words.ends_with("plinth restore -e --from 'm/' BACKUP --overwrite\n"), "{words}");
    }
}
