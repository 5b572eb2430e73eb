//! Runs schemathesis, which makes requests out of an OpenAPI document, right and wrong ones, and
//! holds the answers against it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_types::ServiceKind;
use serde_json::Value;

use crate::{ADMIN_TOKEN, CLUSTER_SECRET};

/// The caller that makes the requests. `hooks.py` repeats each of them without this caller's credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A service of the cluster.
    Service,
    /// The administrator, by this token.
    Administrator(String),
}

impl Caller {
    /// The administrator of the services here.
    #[must_use]
    pub fn administrator() -> Caller {
        Caller::Administrator(ADMIN_TOKEN.to_owned())
    }

    fn header(&self) -> String {
        match self {
            Caller::Service => format!("plinth-secret: {CLUSTER_SECRET}"),
            Caller::Administrator(token) => format!("Authorization: Bearer {token}"),
        }
    }
}

/// A run against a service.
#[derive(Clone, Debug)]
pub struct Schemathesis {
    /// Whose document.
    pub kind: ServiceKind,
    /// Where it answers.
    pub url: String,
    /// The caller.
    pub caller: Caller,
    /// Further arguments, such as filters of operations.
    pub arguments: Vec<String>,
}

/// Examples of each operation: `PLINTH_CONTRACT_EXAMPLES`, or 5. 200 take many minutes.
fn examples() -> anyhow::Result<u32> {
    let Some(text) = std::env::var_os("PLINTH_CONTRACT_EXAMPLES") else { return Ok(5) };
    let number = text.to_str().and_then(|text| text.parse().ok()).filter(|number| *number > 0);
    number.with_context(|| format!("PLINTH_CONTRACT_EXAMPLES={} is no number", text.display()))
}

/// The root of the repository.
fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

impl Schemathesis {
    /// Runs it.
    ///
    /// # Errors
    /// It is not installed, has found something or has not reached every operation. The error is its
    /// report.
    pub fn run(&self) -> anyhow::Result<()> {
        let program = root().join(".venv/bin/schemathesis");
        ensure!(program.is_file(), "{} is missing: run tools/setup full", program.display());
        let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("schemathesis");
        let work = tempfile::tempdir()?;
        let report = work.path().join("report.json");
        let mut command = Command::new(program);
        command
            .arg("--config-file")
            .arg(files.join("schemathesis.toml"))
            .arg("run")
            .arg(root().join(format!("openapi/{}.json", self.kind)))
            .args(["--url", &self.url, "--max-examples", &examples()?.to_string()])
            .arg("--report-json-path")
            .arg(&report)
            .args(["--header", &self.caller.header()])
            .args(&self.arguments)
            .env("SCHEMATHESIS_HOOKS", "hooks")
            .env("PYTHONPATH", &files)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .current_dir(work.path())
            .stdin(Stdio::null());
        let output = command.output()?;
        let said =
            String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{} as {:?}: {said}", self.kind, self.caller);
        let report: Value = serde_json::from_slice(&std::fs::read(report)?)?;
        let is_whole = report["complete"] == true && report["stop_reason"] == "completed";
        let operations = &report["operations"];
        let reached = operations["tested"] == operations["selected"] && operations["tested"] != 0;
        ensure!(is_whole && reached, "not all were reached: {operations}");
        let repeated = std::fs::read_to_string(work.path().join("anonymous"))?;
        let repeated = repeated.lines().collect::<BTreeSet<_>>().len();
        ensure!(
            operations["tested"] == repeated,
            "{repeated} were called anonymously: {operations}"
        );
        Ok(())
    }
}
