//! The images: the Dockerfile's stage `prebuilt` around the executable of this build, and the
//! receiver of traces on top of it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use crate::docker::{docker, run};
use crate::repository;

/// The cluster's image.
pub const PLINTH: &str = "plinth-test-compose:prebuilt";
/// The receiver's.
pub const RECORDER: &str = "plinth-test-compose:recorder";

/// A temporary image of the build context.
const CONTEXT: &str = "plinth-test-compose:context";

const RECORDER_FILE: &str =
    "FROM plinth-test-compose:prebuilt\nCOPY otlp-recorder /usr/local/bin/otlp-recorder\n";

/// Returns the Dockerfile's base image, or its local stand-in.
fn base() -> anyhow::Result<String> {
    Ok(run(&mut Command::new(repository()?.join("tools/images/docker-base")))?.trim().to_owned())
}

/// Builds both images from this build's executables, and tells which base they stand on.
///
/// # Errors
/// An executable is missing, or a build fails.
pub fn build(recorder: &Path) -> anyhow::Result<String> {
    let base = base()?;
    // The executable under test lies beside the test's own.
    let built = recorder.parent().context("the recorder is nowhere")?;
    let plinth = built.join("plinth");
    ensure!(plinth.is_file(), "{} is missing: build the workspace first", plinth.display());

    let context = tempfile::tempdir()?;
    for (from, name) in [(plinth.as_path(), "plinth"), (recorder, "otlp-recorder")] {
        // Without what only a debugger reads, which is most of it.
        let to = context.path().join(name);
        run(Command::new("objcopy").arg("--strip-debug").arg(from).arg(to))?;
    }
    let dockerfile = repository()?.join("Dockerfile");
    let recorder_file = context.path().join("Dockerfile.recorder");
    std::fs::write(&recorder_file, RECORDER_FILE)?;
    let mut prebuilt = Command::new("docker");
    prebuilt.args(["build", "--quiet", "--target=prebuilt", "--tag", PLINTH]);
    prebuilt.args(["--build-arg=EXECUTABLE=plinth", &format!("--build-arg=BASE={base}")]);
    run(prebuilt.arg("--file").arg(dockerfile).arg(context.path()))?;
    let mut with_recorder = Command::new("docker");
    with_recorder.args(["build", "--quiet", "--tag", RECORDER, "--file"]);
    run(with_recorder.arg(recorder_file).arg(context.path()))?;
    Ok(base)
}

/// Checks that `.dockerignore` admits every source file of the executable beside `recorder`, and what else the
/// Dockerfile's stage `build` reads. `make test-image` runs that stage itself.
///
/// # Errors
/// A file is missing from the build context; the message names it.
pub fn check_build_context(recorder: &Path) -> anyhow::Result<()> {
    let root = repository()?;
    let dependencies = std::fs::read_to_string(recorder.with_file_name("plinth.d"))?;
    let (_, sources) = dependencies.split_once(": ").context("plinth.d lists no sources")?;
    let search = ". -name Cargo.toml -print -o ( -name target -o -name .venv -o -name .rocksdb -o -name data ) -prune";
    let manifests = run(Command::new("find").current_dir(&root).args(search.split(' ')))?;
    let prefix = format!("{}/", root.display());
    let sources = sources.split_whitespace().filter_map(|path| path.strip_prefix(&prefix));
    let mut needed: Vec<&str> = sources.filter(|path| !path.starts_with("target/")).collect();
    needed.extend(manifests.lines().chain(["Cargo.lock", ".cargo/config.toml"]));
    let scripts = scripts()?;
    needed.extend(scripts.iter().map(String::as_str));

    let dockerfile = tempfile::NamedTempFile::new()?;
    let (base, needed) = (base()?, needed.join(" "));
    let steps =
        format!("FROM {base}\nCOPY . /plinth\nRUN cd /plinth && ls -d {needed} >/dev/null\n");
    std::fs::write(&dockerfile, steps)?;
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--force-rm", "--tag", CONTEXT, "--file"]);
    run(build.arg(dockerfile.path()).arg(&root))?;
    docker(["image", "rm", CONTEXT]).map(drop)
}

/// Returns the scripts that the Dockerfile names. They include the default executable of the stage `prebuilt`, which
/// the classic builder runs on its way to `final`.
///
/// # Errors
/// The Dockerfile can't be read, or names none.
pub fn scripts() -> anyhow::Result<BTreeSet<String>> {
    let dockerfile = std::fs::read_to_string(repository()?.join("Dockerfile"))?;
    let words = dockerfile.split([' ', '=', '\n']);
    let scripts: BTreeSet<String> =
        words.filter(|word| word.starts_with("tools/")).map(str::to_owned).collect();
    ensure!(!scripts.is_empty(), "the Dockerfile names no script");
    Ok(scripts)
}

/// How large the cluster's image is, in bytes.
///
/// # Errors
/// It is not there.
pub fn size() -> anyhow::Result<u64> {
    let size = docker(["image", "inspect", "--format", "{{.Size}}", PLINTH])?;
    size.trim().parse().context("the image's size")
}

/// Removes both images, if they are there.
///
/// # Errors
/// The engine refuses.
pub fn remove() -> anyhow::Result<()> {
    for image in [RECORDER, PLINTH] {
        if docker(["image", "inspect", image]).is_ok() {
            docker(["image", "rm", image])?;
        }
    }
    Ok(())
}
