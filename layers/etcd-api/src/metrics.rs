//! Serves `/metrics`: the gateway's own metrics, followed by those of etcd's that have a counterpart here. As at the HTTP port,
//! they need no credentials, and a full port still serves them.
//!
//! etcd's dashboard and alerts expect one target for each member, so this gateway reports for its whole node.
//!
//! | module | reports |
//! |---|---|
//! | `calls` | the calls of this port, as they happen |
//! | `member` | the leader, the data and the node's resources |
//! | `peers` | the connections to the other members |
//! | `disks` | the sync times of the node's logs and storages |

mod calls;
mod disks;
mod member;
mod peers;

use std::time::Duration;

use futures::future::{join, join3};
use http::{HeaderValue, Method, Response, StatusCode, header};
use plinth_etcd::{Code, Encoding, Status};
use plinth_status::lookup::Lookup;
use plinth_telemetry::{MetricError, Metrics};

use super::output::{Body, error_response};
use super::server::Server;
use calls::CallMetrics;
use member::MemberMetrics;
use peers::PeerMetrics;

/// Scrapes within this time share one update, since anyone may scrape.
const FRESH: Duration = Duration::from_secs(1);

/// The metrics with etcd's names.
pub(super) struct EtcdMetrics {
    registry: Metrics,
    pub(super) calls: CallMetrics,
    member: MemberMetrics,
    peers: PeerMetrics,
    /// The text of the sync times, from the last update.
    disks: Lookup<String>,
}

impl EtcdMetrics {
    pub(super) fn new() -> Result<EtcdMetrics, MetricError> {
        let registry = Metrics::foreign();
        Ok(EtcdMetrics {
            calls: CallMetrics::new(&registry)?,
            member: MemberMetrics::new(&registry)?,
            peers: PeerMetrics::new(&registry)?,
            disks: Lookup::default(),
            registry,
        })
    }

    pub(super) async fn scrape(&self, server: &Server, method: &Method) -> Response<Body> {
        if method != Method::GET && method != Method::HEAD {
            let error = Status::new(Code::Unimplemented, "plinth: this path takes only GET");
            let mut response = error_response(Encoding::Json, &error.into());
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET,HEAD"));
            return response;
        }

        let updated = self.disks.get(FRESH, self.update(server));
        let (own, disks) = join(server.shell.scrape(), updated).await;
        own.map(|own| Body::Whole {
            data: (method == Method::GET)
                .then(|| [own, self.registry.render(), disks].concat().into()),
            has_trailers: false,
        })
    }

    /// Updates everything that is measured only for a scrape, and returns the text of the sync times.
    async fn update(&self, server: &Server) -> Option<String> {
        let (context, survey) = (&server.gateway.context, server.survey().await);
        let (disks, (), ()) = join3(
            disks::collect(context, survey.own_node.as_ref()),
            self.member.update(server, &survey),
            self.peers.probe(context, &survey),
        )
        .await;
        Some(disks)
    }
}
