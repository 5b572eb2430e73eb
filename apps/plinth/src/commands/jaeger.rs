//! `plinth jaeger`: the trace store as a process of its own.

use std::process::ExitCode;

use clap::Args;
use plinth_runtime::Runtime;

use crate::output::{self, note};
use crate::signals;

/// The flags of `plinth jaeger`.
#[derive(Args, Clone, Debug)]
pub struct JaegerArgs {
    /// Address to listen on, as host:port. There is no authentication
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:16686")]
    pub bind: String,
}

pub(crate) fn run(args: &JaegerArgs) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failure(&error.into()),
    };
    runtime.block_on(async {
        let (stop, mut stopped) = tokio::sync::watch::channel(false);
        if let Err(error) = signals::stop_on_signals(stop) {
            return output::failure(&error.into());
        }
        let jaeger = match plinth_trace_store::serve(&Runtime::real(), &args.bind, None).await {
            Ok(jaeger) => jaeger,
            Err(error) => {
                let error = anyhow::anyhow!("--bind {}: {error}", args.bind);
                return output::usage(&error);
            }
        };
        note!("plinth: the trace store is listening at {}", jaeger.url());
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stop| *stop) => ExitCode::SUCCESS,
            failure = jaeger.failed() => output::failure(&failure.into()),
        }
    })
}
