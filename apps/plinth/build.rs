//! Records how far the executable is optimised, so that `plinth up` and `plinth bench` can say so.

use std::env::var;

fn main() {
    // Cargo runs this again whenever the profile or the flags change.
    println!("cargo::rerun-if-changed=build.rs");

    let is_release = var("OPT_LEVEL").is_ok_and(|level| level == "3");
    let flags = var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let optimisation = match (is_release, flags.contains("profile-use")) {
        (true, true) => "full",
        (true, false) => "unguided",
        (false, _) => "partial",
    };
    println!("cargo::rustc-env=BUILD_OPTIMISATION={optimisation}");
}
