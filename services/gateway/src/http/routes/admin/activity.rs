//! Slow requests, and the busiest keys and users.

use plinth_service::Routes;

use crate::http::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
}
