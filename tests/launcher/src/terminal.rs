//! Runs the manual's command blocks as a reader would type them beside a cluster of `make up`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::cluster::Cluster;
use crate::executable;

/// Makes every failure end the script, including an HTTP error status.
const PRELUDE: &str = "set -eo pipefail\n\
    curl() { command curl --silent --show-error --fail-with-body --noproxy '*' \"$@\"; }\n";

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A reader's terminal, in the directory that contains `data`.
pub struct Terminal {
    /// The cluster in `data`.
    pub cluster: Cluster,
    directory: tempfile::TempDir,
}

impl Terminal {
    /// Starts a cluster as `make up` does.
    ///
    /// # Errors
    /// The cluster does not become ready.
    pub fn open() -> anyhow::Result<Terminal> {
        let directory = tempfile::tempdir()?;
        std::fs::copy(repository().join("README.md"), directory.path().join("README.md"))?;
        Ok(Terminal { cluster: Cluster::start(&directory.path().join("data"))?, directory })
    }

    /// Runs the code blocks below these headings as one script, and returns its output.
    ///
    /// # Errors
    /// A heading is missing or has no commands, or a command fails.
    pub fn run(&self, page: &str, headings: &[&str]) -> anyhow::Result<String> {
        let text = std::fs::read_to_string(repository().join(page))?;
        let mut script = PRELUDE.to_owned();
        for heading in headings {
            let (_, rest) =
                text.split_once(&format!("# {heading}\n")).context(heading.to_string())?;
            // Fenced blocks have output or another language.
            let unfenced = rest.split("```").step_by(2).flat_map(str::lines);
            let section = unfenced.take_while(|line| !line.starts_with('#'));
            let code = section.filter_map(|line| line.strip_prefix("    "));
            // Lines that begin with an arrow show a response.
            let commands: Vec<&str> = code.filter(|line| !line.starts_with("->")).collect();
            ensure!(!commands.is_empty(), "{page} has no commands below {heading}");
            script += &(commands.join("\n") + "\n");
        }
        let address = self.cluster.gateway()?.trim_start_matches("http://");
        let executable = executable()?;
        let bin = executable.parent().context("a directory")?.display();

        // A backup in the shared /tmp would outlast the test, and the next run's cluster would refuse that URL.
        let own_files = format!("file://{}/", self.directory.path().display());
        let script = script.replace("localhost:4000", address).replace("file:///tmp/", &own_files);
        let output = Command::new("bash")
            .args(["-c", &script])
            .current_dir(self.directory.path())
            .env("PATH", format!("{bin}:{}", std::env::var("PATH")?))
            .env("PLINTH_URL", address)
            .stdin(Stdio::null())
            .output()?;
        ensure!(output.status.success(), "{page}:\n{script}\n{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}
