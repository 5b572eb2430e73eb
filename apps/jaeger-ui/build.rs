//! Compresses the UI's files, which `tools/external/jaeger-ui` copies into this crate, and lists them for the library.
//! See docs/adr/0002-own-trace-store.md.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::{env, io};

use flate2::Compression;
use flate2::write::GzEncoder;

const FILES: &str = "files";
/// Served in place of the UI by a build without its files, such as that of `cargo install --git`.
const PLACEHOLDER: &str = "placeholder.html";

fn main() -> Result<(), Box<dyn Error>> {
    // Naming `FILES` would make Cargo run this script in every build for as long as that directory is missing.
    println!("cargo::rerun-if-changed=.");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let mut list = String::new();
    for (number, (name, source)) in sources()?.iter().enumerate() {
        let file = format!("{number}.gz");
        let mut encoder = GzEncoder::new(File::create(out.join(&file))?, Compression::best());
        io::copy(&mut File::open(source)?, &mut encoder)?;
        encoder.finish()?;
        list += &format!("({name:?}, include_bytes!({file:?})),\n");
    }
    Ok(fs::write(out.join("files.rs"), format!("&[{list}]"))?)
}

/// Returns the URL path and the location of each file to embed.
fn sources() -> io::Result<Vec<(String, PathBuf)>> {
    let ui = Path::new(FILES);
    if !ui.exists() {
        println!("cargo::warning=building without the Jaeger UI; run `make setup` to include it");
        return Ok(vec![("index.html".to_owned(), PLACEHOLDER.into())]);
    }
    let mut names = vec!["index.html".to_owned()];
    for entry in fs::read_dir(ui.join("static"))? {
        names.push(format!("static/{}", entry?.file_name().display()));
    }
    // Half of the UI is a second copy for browsers without JavaScript modules.
    names.retain(|name| !name.contains("-legacy-"));
    names.sort();
    Ok(names.into_iter().map(|name| (name.clone(), ui.join(name))).collect())
}
