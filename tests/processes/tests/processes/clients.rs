//! Clients of the gateway: one that is generated of its OpenAPI document, the Python package, and a browser.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, executable, python};

use crate::Outcome;

/// Generates a package `plinth_client` from a document in `openapi/`. Everything but the endless stream has its place in it.
pub(crate) fn generate(document: &str, into: &Path) -> Outcome {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let config = into.join("config.json");
    // Nobody reads it, so it needs no formatting.
    std::fs::write(&config, r#"{"post_hooks": []}"#)?;
    let output = Command::new(python()?.with_file_name("openapi-python-client"))
        .args(["generate", "--meta", "none"])
        .arg("--config")
        .arg(config)
        .arg("--path")
        .arg(root.join("openapi").join(document))
        .arg("--output-path")
        .arg(into.join("plinth_client"))
        .output()?;
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    let warnings: Vec<&str> = said.lines().filter(|line| line.contains("WARNING")).collect();
    ensure!(warnings.len() <= 1 && warnings.iter().all(|it| it.contains("/v1/monitor")), "{said}");
    Ok(())
}

#[test]
fn a_generated_client_works() -> Outcome {
    let directory = tempfile::tempdir()?;
    let package = tempfile::tempdir()?;
    generate("gateway.json", package.path())?;
    let cluster = Cluster::start(directory.path())?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/generated_client.py");
    let output = Command::new(python()?)
        .arg(script)
        .arg(package.path())
        .arg(cluster.gateway()?)
        .output()
        .context("python")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    cluster.stop()
}

/// Runs a script that uses the console. Its pictures stay where `PLINTH_TEST_PICTURES` says.
fn use_console(cluster: &Cluster, script: &str) -> Outcome {
    let token = std::fs::read_to_string(cluster.directory().join("admin-token"))?;
    let pictures = std::env::var_os("PLINTH_TEST_PICTURES").map(PathBuf::from);
    let output = Command::new(python()?)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python").join(script))
        .args([cluster.gateway()?, token.trim()])
        .arg(pictures.as_deref().unwrap_or(cluster.directory()))
        .output()
        .context("python")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    Ok(())
}

#[test]
fn the_page_is_used_in_a_browser_by_keyboard() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    use_console(&cluster, "page.py")?;
    cluster.stop()
}

#[test]
fn the_page_explains_the_death_of_a_node() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    use_console(&cluster, "page_outage.py")?;
    cluster.kill_all()
}

#[test]
fn the_python_client_has_the_version_of_the_executable() -> Outcome {
    let client = Command::new(python()?)
        .args(["-B", "-c", "import plinth; print('plinth', plinth.__version__)"])
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/python/src"))
        .output()?;
    let server = Command::new(executable()?).arg("--version").output()?;
    ensure!(client.status.success() && client.stdout == server.stdout, "{client:?}\n{server:?}");
    Ok(())
}

/// It kills a gateway and commit proxies itself.
#[test]
fn the_python_client_passes_its_tests() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let output = Command::new(python()?)
        .args(["-m", "pytest", "-p", "no:cacheprovider"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/python"))
        .env("PLINTH_TEST_URL", cluster.gateway()?)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .context("python")?;
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{said}");
    cluster.stop()
}
