//! The notice that this executable is slower than a released one.

/// Returns the notice, unless `make release` has built the executable.
pub(crate) fn slow_build_notice() -> Option<&'static str> {
    match option_env!("BUILD_OPTIMISATION") {
        Some("full") => None,
        Some("unguided") => Some(
            "this build lacks profile-guided optimisation; for full speed, run `make release` and use target/release/plinth",
        ),
        _ => Some(
            "this build is not optimised for speed, and can be several times slower; for full speed, run `make release` and use target/release/plinth",
        ),
    }
}
