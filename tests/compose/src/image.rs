//! The images: the Dockerfile's stage `prebuilt` around the executable of this build, and the
//! receiver of traces on top of it.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};

use crate::docker::{docker, run};
use crate::repository;

/// The cluster's image.
pub const PLINTH: &str = "plinth-test-compose:prebuilt";
/// The receiver's.
pub const RECORDER: &str = "plinth-test-compose:recorder";

/// A temporary image of the build context.
const CONTEXT: &str = "plinth-test-compose:context";

/// The base images that will do, the first that is there: the one that the Dockerfile names, and the
/// one that `tools/setup-compose` makes where no registry answers.
const BASES: [&str; 2] = ["debian:bookworm-slim", "plinth-test-base:bookworm"];

const RECORDER_FILE: &str =
    "FROM plinth-test-compose:prebuilt\nCOPY otlp-recorder /usr/local/bin/otlp-recorder\n";

fn base() -> anyhow::Result<&'static str> {
    for base in BASES {
        if docker(["image", "inspect", "--format", "{{.Id}}", base]).is_ok() {
            return Ok(base);
        }
    }
    bail!("none of the base images {BASES:?} is there: run the test with `make test-compose`")
}

/// Builds both images from this build's executables, and tells which base they stand on.
///
/// # Errors
/// An executable is missing, or a build fails.
pub fn build(recorder: &Path) -> anyhow::Result<&'static str> {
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
/// Dockerfile's stage `build` reads. That stage itself takes an hour, and its base image is on a registry.
///
/// # Errors
/// A file is missing from the build context; the message names it.
pub fn check_build_context(recorder: &Path) -> anyhow::Result<()> {
    let root = repository()?;
    let dependencies = std::fs::read_to_string(recorder.with_file_name("plinth.d"))?;
    let (_, sources) = dependencies.split_once(": ").context("plinth.d lists no sources")?;
    let search =
        ". -name Cargo.toml -print -o ( -name target -o -name .venv -o -name data ) -prune";
    let manifests = run(Command::new("find").current_dir(&root).args(search.split(' ')))?;
    let prefix = format!("{}/", root.display());
    let sources = sources.split_whitespace().filter_map(|path| path.strip_prefix(&prefix));
    let needed: Vec<&str> = (sources.filter(|path| !path.starts_with("target/")))
        .chain(manifests.lines())
        .chain(["Cargo.lock", ".cargo/config.toml", "tools/jaeger-ui", "tools/require-rocksdb"])
        .collect();

    let dockerfile = tempfile::NamedTempFile::new()?;
    let (base, needed) = (base()?, needed.join(" "));
    let steps = format!("FROM {base}\nWORKDIR /plinth\nCOPY . .\nRUN ls -d {needed} >/dev/null\n");
    std::fs::write(&dockerfile, steps)?;
    let build = |args: &[&OsStr]| {
        let mut build = Command::new("docker");
        run(build
            .args(["build", "--quiet", "--force-rm", "--tag", CONTEXT])
            .args(args)
            .arg(&root))?;
        docker(["image", "rm", CONTEXT]).map(drop)
    };
    build(&["--file".as_ref(), dockerfile.path().as_ref()])?;
    // The classic builder runs every stage before `build` too, with its default arguments.
    build(&["--target=prebuilt".as_ref(), format!("--build-arg=BASE={base}").as_ref()])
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
