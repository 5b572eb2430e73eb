//! Command-line clients.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::ensure;

/// Returns the path of `etcd` or `etcdctl`.
pub(crate) fn tool(name: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/bin").join(name);
    ensure!(path.is_file(), "{} is missing: run tools/setup full", path.display());
    Ok(path)
}

/// Returns `etcdctl` for an endpoint.
///
/// # Errors
/// It is not installed.
pub fn etcdctl(url: &str) -> anyhow::Result<Program> {
    let flags = ["--endpoints", url, "--dial-timeout=30s", "--command-timeout=30s"];
    Ok(Program::new(tool("etcdctl")?).with(&flags))
}

/// An executable with flags that are added to each of its commands.
#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    flags: Vec<String>,
}

impl Program {
    pub(crate) const fn new(path: PathBuf) -> Program {
        Program { path, flags: Vec::new() }
    }

    /// Returns a copy with further flags.
    #[must_use]
    pub fn with(&self, flags: &[&str]) -> Program {
        let mut program = self.clone();
        program.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        program
    }

    /// Returns a command that has not been started. The flags follow `arguments`, up to a `--`.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let end = arguments.iter().position(|it| *it == "--").unwrap_or(arguments.len());
        let mut command = Command::new(&self.path);
        command.args(&arguments[..end]).args(&self.flags).args(&arguments[end..]);
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command and returns its standard output, trimmed.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let Output { status, stdout, stderr } = self.command(arguments).output()?;
        ensure!(status.success(), "{arguments:?}: {status}: {}", String::from_utf8_lossy(&stderr));
        Ok(String::from_utf8_lossy(&stdout).trim().to_owned())
    }

    /// Runs a command that must fail with a message that contains `expected`, and returns the message.
    ///
    /// # Errors
    /// The command succeeds, or fails with another message.
    pub fn fails(&self, arguments: &[&str], expected: &str) -> anyhow::Result<String> {
        let Output { status, stderr, .. } = self.command(arguments).output()?;
        let message = String::from_utf8_lossy(&stderr).into_owned();
        ensure!(
            !status.success() && message.contains(expected),
            "{arguments:?} should fail with {expected:?}: {status}: {message}"
        );
        Ok(message)
    }
}
