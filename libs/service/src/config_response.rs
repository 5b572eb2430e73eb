//! The response to `GET /v1/config`, which gateways and coordinators both serve.

use plinth_system_config::SystemConfig;
use plinth_types::ServiceRef;
use serde_json::Value;

use crate::Caller;

/// Returns the configuration as `caller` may see it, with `"redacted": true` if users, roles, issuers or clients' authorities
/// were removed from it. Unlike the stored form, it has every parameter.
#[must_use]
pub fn config_response(caller: Caller, config: SystemConfig<ServiceRef>) -> Value {
    let entries = |config: &SystemConfig<ServiceRef>| {
        config.users.len()
            + config.roles.len()
            + config.issuers.len()
            + usize::from(config.client_trust.is_some())
    };
    let stored = entries(&config);
    let config = caller.view(config);

    let mut body = serde_json::json!(config);
    for parameter in config.parameters.all() {
        body["parameters"][parameter.name] = parameter.value.into();
    }
    if entries(&config) < stored {
        body["redacted"] = true.into();
    }
    body
}
