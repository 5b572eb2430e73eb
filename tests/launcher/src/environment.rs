//! The executable, the HTTP client and the settings that a test runs with.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use plinth_tls::Trust;

/// A client that asks no proxy.
///
/// # Errors
/// There is none.
pub fn client() -> anyhow::Result<reqwest::blocking::Client> {
    client_trusting(Trust::Nobody)
}

/// The same, for clusters whose certificates come from these authorities.
///
/// # Errors
/// There is none.
pub fn client_trusting(trust: Trust<'_>) -> anyhow::Result<reqwest::blocking::Client> {
    let client = reqwest::blocking::Client::builder().tls_backend_preconfigured(trust.config()?);
    Ok(client.no_proxy().timeout(Duration::from_secs(10)).build()?)
}

/// How often a test that repeats itself does so: `PLINTH_TEST_ROUNDS`, or 3.
///
/// # Errors
/// The variable is not a number above 0.
pub fn rounds() -> anyhow::Result<u32> {
    let Some(text) = std::env::var_os("PLINTH_TEST_ROUNDS") else { return Ok(3) };
    let rounds = text.to_str().and_then(|text| text.parse().ok()).filter(|rounds| *rounds > 0);
    rounds.with_context(|| format!("PLINTH_TEST_ROUNDS={} is no number of rounds", text.display()))
}

/// The executable under test, which lies beside this process' own, or above it where that is a test.
///
/// # Errors
/// It is not there.
pub fn executable() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    // Cargo puts a test into `build/PACKAGE/HASH/out` of the profile's directory.
    let above = own.ancestors().skip(1).take(5).map(|directory| directory.join("plinth"));
    let mut found = above.filter(|path| path.is_file());
    found.next().with_context(|| {
        format!(
            "there is no plinth beside {}: run the tests with `make test` or `make test-full`",
            own.display()
        )
    })
}
