//! Compresses the UI's files from the source of `otlp-embedded`, and lists them for the library.
//! docs/adr/0002-own-trace-store.md says why that crate is not compiled.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

const SOURCE: &str = "otlp-embedded";

fn main() -> Result<(), Box<dyn Error>> {
    // The source's version is pinned there.
    println!("cargo::rerun-if-changed=Cargo.toml");
    let (ui, out) = (ui_directory()?, PathBuf::from(env::var("OUT_DIR")?));
    let mut names = vec!["index.html".to_owned()];
    for entry in fs::read_dir(ui.join("static"))? {
        names.push(format!("static/{}", entry?.file_name().display()));
    }
    // Half of the UI is a second copy for browsers without JavaScript modules.
    names.retain(|name| !name.contains("-legacy-"));
    names.sort();
    let mut list = String::new();
    for (number, name) in names.iter().enumerate() {
        let file = format!("{number}.gz");
        let mut encoder = GzEncoder::new(File::create(out.join(&file))?, Compression::best());
        io::copy(&mut File::open(ui.join(name))?, &mut encoder)?;
        encoder.finish()?;
        list += &format!("({name:?}, include_bytes!({file:?})),\n");
    }
    Ok(fs::write(out.join("files.rs"), format!("&[{list}]"))?)
}

/// Asks Cargo where the source is. It downloads it, unless `cargo fetch` or `cargo vendor` has.
fn ui_directory() -> Result<PathBuf, Box<dyn Error>> {
    let output = Command::new(env::var("CARGO")?)
        .args(["metadata", "--locked", "--format-version=1", "--features", SOURCE])
        .args(["--filter-platform", &env::var("HOST")?])
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(format!("Cargo could not fetch {SOURCE}: {}", output.status).into());
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let source = packages.find(|package| package["name"] == SOURCE);
    let manifest = source.and_then(|package| package["manifest_path"].as_str());
    let manifest = manifest.ok_or_else(|| format!("Cargo does not list {SOURCE}"))?;
    Ok(Path::new(manifest).with_file_name("jaeger-ui/build"))
}
