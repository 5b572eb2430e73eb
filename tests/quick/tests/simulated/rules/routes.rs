//! Every route of the gateway has a row in the table, or is listed here with a reason.

use super::table::{Row, rows};

/// The routes that read and write no keys on their caller's behalf, with those below them.
#[rustfmt::skip]
const WITHOUT_KEYS: &[&str] = &[
    // The process and its pages.
    "/", "/docs", "/livez", "/metrics", "/openapi", "/openapi.json", "/page", "/primary",
    "/readyz", "/rejoined", "/version", "/v1/info", "/v1/link", "/v1/monitor", "/v1/scrape_targets",
    // The cluster and its activity.
    "/v1/check", "/v1/cluster", "/v1/config", "/v1/etcd", "/v1/events", "/v1/format_level",
    "/v1/gateway_activity", "/v1/layout", "/v1/members", "/v1/nodes", "/v1/processes",
    "/v1/recoveries", "/v1/recovery_plan", "/v1/resources", "/v1/shards", "/v1/slow_requests",
    "/v1/status", "/v1/top", "/v1/traffic", "/v1/usage",
    // Users.
    "/v1/authentication", "/v1/client_trust", "/v1/issuers", "/v1/users",
    // The same in etcd's API.
    "/v3/auth", "/v3/cluster", "/v3/health", "/v3/maintenance/alarm", "/v3/maintenance/defragment",
    "/v3/maintenance/status", "/v3/maintenance/transfer-leadership",
];

/// The administrator's jobs, which own the keys that they write, and cause the table's conditions.
const JOBS: &[&str] = &["/v1/backup", "/v1/follow", "/v1/import", "/v1/read_only", "/v1/standby"];

struct Route {
    method: String,
    path: String,
    /// True if the OpenAPI document offers the route to users with grants.
    is_for_users: bool,
}

impl Route {
    fn is_below(&self, parent: &str) -> bool {
        let rest = self.path.strip_prefix(parent);
        matches!(rest, Some(rest) if rest.is_empty() || rest.starts_with('/'))
    }

    fn is_exempt(&self) -> bool {
        !self.is_for_users && WITHOUT_KEYS.iter().chain(JOBS).any(|parent| self.is_below(parent))
    }

    /// A parameter of the path matches only a variable, so a new route cannot pass for another.
    fn serves(&self, row: &Row) -> bool {
        let mut words = row.request.split([' ', '?']);
        let (method, path) = (words.next().expect("a method"), words.next().expect("a path"));
        method == self.method && segments(path, '$') == segments(&self.path, '{')
    }
}

/// Returns the segments of a path, with `None` for those that begin with `variable`.
fn segments(path: &str, variable: char) -> Vec<Option<&str>> {
    path.split('/').map(|segment| (!segment.starts_with(variable)).then_some(segment)).collect()
}

fn routes() -> Vec<Route> {
    let document = serde_json::to_value(plinth_gateway::openapi()).expect("JSON");
    let mut routes = Vec::new();
    for (path, operations) in document["paths"].as_object().expect("paths") {
        for (method, operation) in operations.as_object().expect("operations") {
            let is_for_users = operation["x-plinth-caller"] == "user";
            routes.push(Route { method: method.to_uppercase(), path: path.clone(), is_for_users });
        }
    }

    for path in plinth_gateway::etcd_routes() {
        routes.push(Route { method: "POST".into(), path: path.into(), is_for_users: false });
    }
    routes
}

#[test]
fn every_route_that_touches_keys_has_a_row() {
    let rows = rows();
    let mut missing = Vec::new();
    for route in routes() {
        if !route.is_exempt() && !rows.iter().any(|row| route.serves(row)) {
            missing.push(format!("{} {}", route.method, route.path));
        }
    }
    assert!(missing.is_empty(), "add rows to table.txt for these routes: {missing:#?}");
}

#[test]
fn every_row_and_every_exemption_has_a_route() {
    let routes = routes();
    for row in rows() {
        assert!(routes.iter().any(|route| route.serves(&row)), "line {}", row.line);
    }
    for parent in WITHOUT_KEYS.iter().chain(JOBS) {
        assert!(routes.iter().any(|route| route.is_below(parent)), "{parent}");
    }
}
