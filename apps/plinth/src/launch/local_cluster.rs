//! A whole cluster on this machine, as `plinth up` and `plinth dev` run it.

pub(crate) mod cluster;
pub(crate) mod exclusive;
mod gateways;
pub(crate) mod last_upload;
pub(crate) mod prepare;
pub(crate) mod progress;
pub(crate) mod ready;
mod standby;

use std::path::Path;

use anyhow::Context as _;
use plinth_runtime::Runtime;
use plinth_trace_store::Jaeger;

/// Starts the trace store, unless traces go elsewhere.
pub(crate) async fn start_jaeger(
    otlp: &Option<String>,
    port: Option<u16>,
    data_dir: &Path,
) -> anyhow::Result<Option<Jaeger>> {
    let (None, Some(port)) = (otlp, port) else { return Ok(None) };
    let kept = data_dir.join("recovery-traces");
    let jaeger =
        plinth_trace_store::serve(&Runtime::real(), &format!("127.0.0.1:{port}"), Some(kept))
            .await
            .with_context(|| format!("the trace store can't listen at port {port}"))?;
    Ok(Some(jaeger))
}
