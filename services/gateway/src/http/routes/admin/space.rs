//! The space that prefixes take.

use plinth_service::Routes;

use crate::http::state::HttpGateway;

pub(crate) fn routes() -> Routes<HttpGateway> {
    Routes::new()
}
