//! The conventions that all commands share: help, `--prefix`, exit statuses and hints.

use anyhow::{Context as _, ensure};
use serde_json::json;

use crate::Outcome;
use crate::gateway::Gateway;

/// Returns the exit status, and the standard output followed by the standard error.
fn run(gateway: &Gateway, line: &str) -> anyhow::Result<(i32, String)> {
    gateway.script(&format!("plinth {line}"))
}

#[test]
fn the_help_fits_one_screen_and_leads_to_the_rest() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    for line in ["", "--help", "-h", "help"] {
        let (_, help) = run(&gateway, line)?;
        ensure!(help.lines().count() < 24 && help.lines().all(|it| it.len() <= 80), "{help}");
        ensure!(help.contains("plinth help --all") && !help.contains("sequencer"), "{help}");
    }

    let (status, all) = run(&gateway, "help --all")?;
    ensure!(status == 0 && all.contains("Runs a sequencer") && all.contains("--url"), "{all}");
    Ok(())
}

#[test]
fn connection_flags_have_their_own_heading() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    for command in ["get", "config set", "users add", "backup start", "restore", "bench", "health"]
    {
        let (_, help) = run(&gateway, &format!("{command} -h"))?;
        let section = help.split("\n\n").find(|it| it.starts_with("Connection:\n"));
        let section = section.with_context(|| help.clone())?;

        ensure!(section.contains("--url <") && help.matches("--url <").count() == 1, "{help}");
        ensure!(!section.contains("--json") && !section.contains("--dry-run"), "{help}");
    }
    Ok(())
}

#[test]
fn every_spelling_of_a_prefix_means_the_same() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    for (command, usual) in [
        ("list", "list a/"),
        ("get", "list a/"),
        ("du", "du a/"),
        ("top", "top a/"),
        ("delete --dry-run", "delete --dry-run --prefix a/"),
    ] {
        let expected = run(&gateway, usual)?;
        ensure!(expected.0 == 0, "{usual}: {expected:?}");

        for spelling in ["--prefix a/", "--prefix=a/", "a/ --prefix"] {
            let actual = run(&gateway, &format!("{command} {spelling}"))?;
            ensure!(actual == expected, "{command} {spelling}: {actual:?}");
        }
    }
    Ok(())
}

#[test]
fn a_prefix_from_an_unset_variable_is_refused() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    for line in ["list --prefix", "export --prefix", "get --prefix", "delete --prefix= --yes"] {
        ensure!(run(&gateway, line)?.0 == 2, "{line}");
    }
    ensure!(gateway.changes().is_empty());
    Ok(())
}

#[test]
fn usage_errors_lead_to_the_right_command() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;

    let (status, error) = run(&gateway, "users add app --read jobs/")?;
    ensure!(status == 2 && error.contains("--read=jobs/"), "{error}");

    let (status, error) = run(&gateway, "logs")?;
    ensure!(status == 2 && !error.contains("'log'"), "{error}");
    ensure!(run(&gateway, "statsu")?.1.contains("'status'"));
    Ok(())
}
