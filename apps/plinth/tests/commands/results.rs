//! A command that cannot give the whole result fails, and one that would replace keys unasked does not run.

use anyhow::ensure;
use serde_json::json;

use crate::Outcome;
use crate::gateway::Gateway;

#[test]
fn oversized_input_is_refused_before_its_end() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;

    // The producer fails only if the command stops reading.
    for command in ["put a -", "put a --file /dev/stdin", "transaction -", "shell"] {
        let line = format!("head -c 40M /dev/zero | plinth {command}; echo ${{PIPESTATUS[@]}}");
        let (_, text) = gateway.script(&line)?;
        let expected = if command == "shell" { "141 1\n" } else { "141 2\n" };
        ensure!(text.starts_with(expected) && text.contains("exceeds the limit"), "{command}");
    }
    ensure!(gateway.changes().is_empty());
    Ok(())
}

#[test]
fn a_script_with_an_unreadable_line_fails() -> Outcome {
    let gateway = Gateway::start(&json!({}))?;
    let (status, text) =
        gateway.script(r"printf '# first\nput a \xe9\nput b 1\n' | plinth shell")?;
    ensure!(status == 1 && text.contains("not UTF-8") && gateway.changes().is_empty(), "{text}");
    Ok(())
}

#[test]
fn a_script_with_invalid_utf16_stores_nothing() -> Outcome {
    let committed = json!({"version": "9", "versionstamp": "0".repeat(20), "reads": []});
    let gateway = Gateway::start(&json!({"POST /v1/transactions": committed}))?;
    let utf16 = |last: u16| -> Vec<u8> {
        let units = "\u{feff}put a ".encode_utf16().chain([last, u16::from(b'\n')]);
        units.flat_map(u16::to_le_bytes).collect()
    };

    let lone_surrogate = 0xd800;
    for (script, is_valid) in [
        (utf16(lone_surrogate), false),
        (utf16(u16::from(b'1')), true),
        ("put a \u{fffd}\n".as_bytes().to_vec(), true),
        ("\u{feff}put a \u{fffd}\n".as_bytes().to_vec(), true),
    ] {
        std::fs::write(gateway.directory.path().join("script"), &script)?;
        let (status, text) = gateway.script("plinth shell < script")?;
        ensure!(gateway.changes().len() == usize::from(is_valid), "{script:?}: {text}");
        ensure!(is_valid || (status == 1 && text.contains("invalid UTF-16")), "{text}");
    }
    Ok(())
}

#[test]
fn an_incomplete_report_is_printed_and_fails() -> Outcome {
    let missing = json!([{"gateway": "gateway-1@node-2", "reason": "no response"}]);
    let unmeasured = json!([{"range": {"from": "m", "to": "n"}, "reason": "no response"}]);
    let gateway = Gateway::start(&json!({
        "GET /v1/slow_requests":
            {"threshold_ms": 100, "requests": [], "redacted": false, "gateways": 1, "missing": missing},
        "GET /v1/space":
            {"prefix": "", "bytes": 100, "keys": 5, "exact": true, "folders": [], "unmeasured": unmeasured},
    }))?;

    for command in ["slow", "slow --json", "du", "du --json"] {
        let (status, text) = gateway.script(&format!("plinth {command}"))?;
        let is_explained = text.contains("100") && text.contains("the report is incomplete");
        ensure!(status == 5 && is_explained, "{command}: {text}");
    }
    Ok(())
}

#[test]
fn a_load_replaces_keys_only_on_request() -> Outcome {
    let committed = json!({"version": "9", "versionstamp": "0".repeat(20), "reads": []});
    let occupied = Gateway::start(&json!({"POST /v1/transactions": committed}))?;
    let vacant = Gateway::start(&json!({
        "POST /v1/transactions": committed,
        "GET /v1/keys": {"version": "9", "items": []},
    }))?;

    for (gateway, flags, expected) in [
        (&occupied, "", 4),
        (&occupied, "--target etcd", 2),
        (&occupied, "--overwrite", 0),
        (&vacant, "", 0),
    ] {
        let (status, text) =
            gateway.script(&format!("plinth bench --fill-only --keys 1 {flags}"))?;
        ensure!(
            status == expected && (status == 0 || text.contains("--overwrite")),
            "{flags}: {text}"
        );
        ensure!(gateway.changes().is_empty() == (status != 0), "{flags}");
    }
    Ok(())
}
