//! A gateway that has the responses of `responses.json`, and records its requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};

use anyhow::Context as _;
use serde_json::{Value, json};
use tempfile::TempDir;

const PLINTH: &str = env!("CARGO_BIN_EXE_plinth");

/// The ways to start a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    /// A shell with job control on a terminal, as when a person types.
    Person,
    /// A script on a terminal.
    ScriptOnTerminal,
    /// `ssh -t` or `docker run -t`, whose command leads its session.
    Remote,
    /// `sudo`, which gives its command a process group on a terminal.
    Sudo,
    /// A script without a terminal.
    Script,
}

pub(crate) struct Gateway {
    pub(crate) address: String,
    /// The working directory of the commands.
    pub(crate) directory: TempDir,
    requests: Receiver<String>,
}

impl Gateway {
    /// Starts a gateway, which runs until the tests end. `overrides` replaces some of its responses.
    /// The fields `http_status` and `location` of a response set its status and that header.
    pub(crate) fn start(overrides: &Value) -> anyhow::Result<Gateway> {
        let mut responses: Value = serde_json::from_str(include_str!("responses.json"))?;
        for (route, response) in overrides.as_object().into_iter().flatten() {
            responses[route] = response.clone();
        }

        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let (record, requests) = channel();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                // The command reports a broken exchange.
                let _ = respond(&connection, &responses, &record);
            }
        });
        Ok(Gateway { address, directory: tempfile::tempdir()?, requests })
    }

    /// Runs `plinth` with the words of `line`, which a shell splits. A terminal's output is all in `stdout`.
    pub(crate) fn run(&self, caller: Caller, line: &str, input: &str) -> anyhow::Result<Output> {
        let plinth = format!("\"$EXECUTABLE\" {line}");
        let (program, arguments) = match caller {
            Caller::Person => on_terminal(format!("set -m; {plinth}; exit $?")),
            Caller::ScriptOnTerminal => on_terminal(format!("{plinth}; exit $?")),
            Caller::Remote => on_terminal(format!("exec {plinth}")),
            Caller::Sudo => {
                on_terminal(format!("set -m; SUDO_COMMAND=/usr/bin/plinth {plinth}; exit $?"))
            }
            Caller::Script => ("bash", vec!["-c".to_owned(), plinth]),
        };

        let mut command = Command::new(program);
        self.prepare(command.args(arguments))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut child = command.spawn()?;
        // A command that reads nothing may have ended.
        let _ = child.stdin.take().context("no standard input")?.write_all(input.as_bytes());
        Ok(child.wait_with_output()?)
    }

    /// Runs a line of a shell in which `plinth` is the executable. Returns its exit status, and its standard output
    /// followed by its standard error.
    pub(crate) fn script(&self, line: &str) -> anyhow::Result<(i32, String)> {
        let mut command = Command::new("bash");
        command.args(["-c", &format!("plinth() {{ \"$EXECUTABLE\" \"$@\"; }}; {line}")]);
        let output = self.prepare(&mut command)?.stdin(Stdio::null()).output()?;
        let status = output.status.code().context("killed")?;
        Ok((status, String::from_utf8([output.stdout, output.stderr].concat())?))
    }

    fn prepare<'a>(&self, command: &'a mut Command) -> anyhow::Result<&'a mut Command> {
        command.current_dir(&self.directory).env_clear();
        command.env("PATH", std::env::var("PATH")?).env("SHELL", "/bin/bash");
        Ok(command.env("EXECUTABLE", PLINTH).env("PLINTH_URL", &self.address))
    }

    /// Returns the requests since the last call that could have changed something, such as `DELETE /v1/backup`.
    pub(crate) fn changes(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn on_terminal(script: String) -> (&'static str, Vec<String>) {
    ("script", vec!["-qec".to_owned(), script, "/dev/null".to_owned()])
}

fn respond(
    mut connection: &TcpStream,
    responses: &Value,
    record: &Sender<String>,
) -> crate::Outcome {
    let mut reader = BufReader::new(connection);
    // The handshake of TLS may have no line feed, and would be read until the client gives up.
    anyhow::ensure!(reader.fill_buf()?.first().is_some_and(u8::is_ascii_uppercase), "not HTTP");
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or("0").parse()?];
    reader.read_exact(&mut body)?;

    let request = head.first().context("no request")?.trim_end_matches(" HTTP/1.1");
    let route = request.split_once('?').map_or(request, |(route, _)| route);
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let is_dry_run = request.contains("dry_run=true") || body["dry_run"] == true;
    if !route.starts_with("GET ") && route != "POST /v1/backup/list" && !is_dry_run {
        record.send(route.to_owned())?;
    }

    let of_dry_run = responses.get(format!("dry run of {route}")).filter(|_| is_dry_run);
    let (status, response) = match of_dry_run.or(responses.get(route)) {
        Some(response) => (response["http_status"].as_u64().unwrap_or(200), response.to_string()),
        None => (404, json!({"code": "not_found", "detail": route}).to_string()),
    };
    let headers = format!("content-length: {}\r\netag: \"1\"\r\nconnection: close", response.len());
    let location = responses[route]["location"].as_str().map(|url| format!("location: {url}\r\n"));
    let location = location.unwrap_or_default();
    Ok(write!(connection, "HTTP/1.1 {status} -\r\n{location}{headers}\r\n\r\n{response}")?)
}
