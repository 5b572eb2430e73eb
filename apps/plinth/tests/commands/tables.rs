//! Compares the tables that commands print. Those of `up` and `bench`, which need no gateway, have unit tests.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::Outcome;
use crate::gateway::{Caller, Gateway};

fn printed(gateway: &Gateway, line: &str) -> anyhow::Result<String> {
    let output = gateway.run(Caller::Script, line, "")?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// `tables.txt` has each command after `$ plinth`, and then its output.
#[test]
fn every_table_is_printed_as_recorded() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;

    let mut differences = String::new();
    for record in include_str!("tables.txt").split("$ plinth ").skip(1) {
        let (line, expected) = record.split_once('\n').context("no output")?;
        let actual = printed(&gateway, line)?;
        if actual != expected {
            differences += &format!("$ plinth {line}\n{actual}");
        }
    }
    ensure!(differences.is_empty(), "these differ from tables.txt:\n{differences}");
    Ok(())
}

#[test]
fn certificates_are_listed_with_their_expiry_and_names() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    printed(&gateway, "init --dir c --nodes a --tls")?;

    let listed: Value = serde_json::from_str(&printed(&gateway, "certs show --dir c --json")?)?;
    let expiry = |index: usize| {
        let unix_ms = listed["certificates"][index]["expires_unix_ms"].as_u64();
        unix_ms.map(plinth_tls::format_time).context("no expiry")
    };
    let (authority, node) = (expiry(0)?, expiry(1)?);
    let width = node.len();

    let expected = [
        format!(" path          kind       {:width$}  names", "expires"),
        format!(" c/tls/ca.pem  authority  {authority}"),
        format!(" c/tls/a       node       {node}  plinth.internal, localhost, 127.0.0.1, ::1, a"),
    ];
    assert_eq!(Vec::from_iter(printed(&gateway, "certs show --dir c")?.lines()), expected);
    Ok(())
}
