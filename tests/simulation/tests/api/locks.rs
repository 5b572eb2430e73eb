//! Locks and elections of the HTTP API.

use std::collections::BTreeSet;
use std::time::Duration;

use plinth_simulation::Options;
use plinth_test_simulation::Shape;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Client, Reply, Testbed, simulate, simulate_with};

const SECOND: Duration = Duration::from_secs(1);

async fn grant(client: &Client, ttl: u64) -> String {
    client.until(200, &format!("POST /v1/leases {}", json!({"ttl": ttl}))).await.field("lease")
}

async fn acquire(client: &Client, lease: &str, value: &str, wait: &str) -> Reply {
    let body = json!({"lease": lease, "value": value});
    client.send(&format!("POST /v1/locks/job?wait={wait} {body}")).await
}

async fn revoke(client: &Client, lease: &str) {
    client.send(&format!("DELETE /v1/leases/{lease}")).await.json();
}

async fn leader(client: &Client) -> Value {
    client.send("GET /v1/locks/job").await.json()["value"].clone()
}

fn token(reply: &Reply) -> u64 {
    reply.field("token").parse().expect("a version")
}

/// Returns the names of a stream's events, without repetitions.
fn event_names(stream: &Reply) -> Vec<&str> {
    let mut names: Vec<&str> =
        stream.body.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
    names.dedup();
    names
}

/// Runs `test` on a fast network that counts requests.
fn simulate_counting(test: impl AsyncFnOnce(&Testbed) + 'static) {
    let latency = Duration::ZERO..=Duration::from_millis(1);
    let options = Options { counts_requests: true, latency, ..Options::default() };
    let result = simulate_with(options, &Shape::default(), 1, None, async move |bed| {
        test(bed).await;
        Ok(())
    });
    result.expect("the test's own checks");
}

/// Returns the number of range reads that the storages have received, from any service.
fn range_reads(bed: &Testbed) -> u64 {
    let counts = bed.world.traffic().expect("counts").requests();
    counts.iter().filter(|(kind, _)| kind.ends_with("/range_rows")).map(|(_, count)| count).sum()
}

/// Sends a request 90 times, to the gateways in turn, and returns the range reads of that time.
async fn range_reads_of(bed: &Testbed, request: &str, status: u16) -> u64 {
    let before = range_reads(bed);
    for number in 0..90 {
        assert_eq!(bed.anonymous.at(number % 3).send(request).await.status, status, "{request}");
    }
    range_reads(bed) - before
}

#[test]
fn waiters_keep_their_order_across_retries_and_gateways() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let ada = grant(client, 600).await;
        let bert = grant(client, 600).await;
        let cleo = grant(client, 600).await;
        assert_eq!(client.send("GET /v1/locks/job").await.json()["held"], false);
        let first = token(&acquire(client, &ada, "ada", "0s").await);

        // Bert never gets his response, and asks again at another gateway after Cleo.
        timeout(SECOND, acquire(client, &bert, "bert", "5s")).await.expect_err("it waits");
        assert_eq!(acquire(&client.at(1), &cleo, "cleo", "0s").await.status, 409);
        assert_eq!(acquire(&client.at(2), &bert, "bert", "100ms").await.status, 409);

        // The holder changes its value within the same term.
        assert_eq!(token(&acquire(&client.at(1), &ada, "ada:80", "0s").await), first);
        assert_eq!(leader(client).await, "ada:80");
        client.send(&format!("POST /v1/locks/job {}", json!({"lease": ada}))).await.json();
        assert_eq!(leader(client).await, "ada:80");

        revoke(client, &ada).await;
        assert_eq!(acquire(client, &cleo, "cleo", "0s").await.status, 409);
        let second = token(&acquire(client, &bert, "bert", "0s").await);
        assert_eq!(acquire(client, &ada, "ada", "0s").await.status, 404);

        // A release wakes the next waiter, and only its token passes a fence.
        let (third, ()) = tokio::join!(acquire(client, &cleo, "cleo", "5s"), async {
            sleep(SECOND).await;
            revoke(client, &bert).await;
        });
        let third = token(&third);
        assert!(first < second && second < third);
        for (token, status) in [(second, 409), (third, 200)] {
            let fenced = json!({"checks": [{"key": "job", "mod_version": token.to_string()}]});
            assert_eq!(
                client.send(&format!("POST /v1/transactions {fenced}")).await.status,
                status
            );
        }
        Ok(())
    });
    result.expect("the order");
}

#[test]
fn a_waiter_learns_that_an_ordinary_key_occupies_its_lock() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let lease = grant(client, 600).await;
        client.send("PUT /v1/keys/job data").await.json();

        for wait in ["0s", "100ms"] {
            let reply = acquire(client, &lease, "ada", wait).await;
            assert_eq!(reply.status, 409);
            assert!(format!("{reply:?}").contains("occupied_by"), "{reply:?}");
        }

        client.send("DELETE /v1/keys/job").await;
        assert_eq!(acquire(client, &lease, "ada", "0s").await.status, 200);
        Ok(())
    });
    result.expect("the explanation");
}

#[test]
fn a_silent_leader_is_replaced_and_observers_learn_it() {
    let result = simulate(1, None, async |bed| {
        // A candidate needs no watch grant.
        let candidate = bed.add_user("candidate", "job", &["read", "write"]).await;
        let observer = bed.add_user("observer", "job", &["read", "watch"]).await;
        let ada = grant(&candidate, 6).await;
        let bert = grant(&candidate, 2).await;
        let began = Instant::now();
        acquire(&candidate, &ada, "ada", "0s").await.json();

        // Bert's requests alone keep his shorter lease alive.
        let campaign = async {
            loop {
                let reply = acquire(&candidate, &bert, "bert", "30s").await;
                if reply.status != 409 {
                    reply.json();
                    return began.elapsed();
                }
            }
        };
        let listener = observer.listening(15 * SECOND);
        let (waited, stream) = tokio::join!(campaign, listener.send("GET /v1/locks/job"));
        assert!((6 * SECOND..10 * SECOND).contains(&waited), "{waited:?}");

        let mut leaders = Vec::new();
        for data in stream.body.lines().filter_map(|line| line.strip_prefix("data: ")) {
            let state: Value = serde_json::from_str(data)?;
            leaders.extend(state["value"].as_str().map(str::to_owned));
        }
        assert_eq!(leaders, ["ada", "bert"]);
        assert_eq!(acquire(&observer, &bert, "eve", "0s").await.status, 403);
        Ok(())
    });
    result.expect("the election");
}

#[test]
fn a_stream_of_holders_opens_during_an_outage() {
    let result = simulate(1, None, async |bed| {
        let candidate = bed.add_user("candidate", "job", &["read", "write"]).await;
        let observer = bed.add_user("observer", "job", &["read", "watch"]).await;
        let ada = grant(&candidate, 600).await;
        acquire(&candidate, &ada, "ada", "0s").await.json();
        bed.power(1).await;

        // A missing grant is still a refusal.
        assert_eq!(candidate.listening(SECOND).send("GET /v1/locks/job").await.status, 403);

        // The second request fails only after the gateway's deadline, and so after the stream's first read.
        let listener = observer.listening(40 * SECOND);
        let (stream, ()) = tokio::join!(listener.send("GET /v1/locks/job"), async {
            sleep(SECOND).await;
            assert!(observer.send("GET /v1/locks/job").await.status >= 500);
            bed.power(3).await;
        });
        assert_eq!(stream.status, 200, "{}", stream.body);
        assert_eq!(event_names(&stream)[..2], ["unavailable", "holder"], "{}", stream.body);
        assert!(stream.body.contains(r#""value":"ada""#), "{}", stream.body);
        Ok(())
    });
    result.expect("the stream");
}

#[test]
fn other_clients_are_excluded_and_unsuitable_names_are_refused() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let lease = grant(client, 600).await;

        // A client of an earlier release creates the key itself.
        let old = client.send("PUT /v1/keys/job?ttl=600 owner").await.field("lease");
        assert_eq!(acquire(client, &lease, "ada", "0s").await.status, 409);
        revoke(client, &old).await;
        let ticket = acquire(client, &lease, "ada", "0s").await.field("ticket");
        let create = client.with("if-none-match", "*").send("PUT /v1/keys/job owner").await;
        assert_eq!(create.status, 412);

        // Deleting the ticket lets a client of etcd in, and the holder is told.
        client.send(&format!("DELETE /v1/keys/{ticket}")).await.json();
        client.etcd().send(r#"POST /v3/lock/lock {"name":"am9i"}"#).await.json();
        assert_eq!(acquire(client, &lease, "ada", "0s").await.status, 409);
        let status = client.send("GET /v1/locks/job").await.json();
        assert!(status["held"] == true && status["token"].is_null(), "{status}");

        // A holder whose ticket is optional is told too.
        let optional = format!(
            "POST /v1/locks/run?wait=0s {}",
            json!({"lease": lease, "tickets": "optional"})
        );
        let ticket = client.send(&optional).await.field("ticket");
        client.send(&format!("DELETE /v1/keys/{ticket}")).await.json();
        client.etcd().send(r#"POST /v3/lock/lock {"name":"cnVu"}"#).await.json();
        assert_eq!(client.send(&optional).await.status, 409);

        client.send("PUT /v1/keys/folder/data 1").await.json();
        for name in ["folder", "%02tuple"] {
            let request = |tickets: &str| {
                format!("POST /v1/locks/{name} {}", json!({"lease": lease, "tickets": tickets}))
            };
            assert_eq!(client.send(&request("required")).await.status, 400, "{name}");
            assert!(client.send(&request("optional")).await.json()["ticket"].is_null(), "{name}");
        }
        assert_eq!(acquire(client, &lease, &"v".repeat(4_097), "0s").await.status, 413);
        assert_eq!(client.send("GET /v1/locks/%ff/system").await.status, 400);
        Ok(())
    });
    result.expect("the exclusion");
}

#[test]
fn any_key_can_name_a_lock() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let ada = json!({"lease": grant(client, 600).await, "value": "ada"});
        let bert = json!({"lease": grant(client, 600).await});

        // The empty name, `.`, `..`, `a/../b`, `b//` and the byte 0xfe.
        for name in ["", "Lg==", "Li4=", "YS8uLi9i", "Yi8v", "/g=="] {
            let path = format!("/v1/locks?name_b64={name}");
            let owner = client.send(&format!("POST {path}&wait=0s {ada}")).await.field("owner");
            assert_eq!(client.send(&format!("GET /v1/keys?key_b64={name}")).await.body, owner);
            assert_eq!(client.send(&format!("POST {path}&wait=0s {bert}")).await.status, 409);
            assert_eq!(client.send(&format!("GET {path}")).await.field("value"), "ada");
        }

        assert_eq!(client.send("GET /v1/locks/%fe").await.field("value"), "ada");
        for path in ["/v1/locks", "/v1/locks/a?name_b64=YQ=="] {
            assert_eq!(client.send(&format!("GET {path}")).await.status, 400, "{path}");
        }
        Ok(())
    });
    result.expect("the names");
}

#[test]
fn exactly_one_client_wins_a_race_for_a_free_lock() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let etcd = client.at(1).etcd();

        // The first acquisition also opens connections, so the second is measured.
        let mut duration = Duration::ZERO;
        for _ in 0..2 {
            let lease = grant(client, 600).await;
            let began = Instant::now();
            acquire(client, &lease, "ada", "0s").await.json();
            duration = began.elapsed();
            revoke(client, &lease).await;
        }

        // etcd's client arrives a little later in each round: before the acquisition, during it, and after it.
        let mut statuses = BTreeSet::new();
        for round in 1..=48_u32 {
            let lease = grant(client, 600).await;
            let rival_lease = json!({"ID": round, "TTL": 600});
            etcd.send(&format!("POST /v3/lease/grant {rival_lease}")).await.json();
            let lock = format!("POST /v3/lock/lock {}", json!({"name": "am9i", "lease": round}));

            let own = async {
                sleep(duration).await;
                acquire(client, &lease, "ada", "0s").await.status
            };
            let rival = async {
                sleep(duration * round / 16).await;
                timeout(2 * SECOND, etcd.send(&lock)).await.ok().map(|reply| reply.status)
            };
            let (status, rival_status) = tokio::join!(own, rival);
            assert!(
                matches!((status, rival_status), (200, None) | (409, Some(200))),
                "round {round}: {status}, {rival_status:?}"
            );
            statuses.insert(status);

            etcd.send(&format!("POST /v3/lease/revoke {}", json!({"ID": round}))).await.json();
            revoke(client, &lease).await;
        }
        assert_eq!(statuses.len(), 2, "the same client won every round");
        Ok(())
    });
    result.expect("the races");
}

#[test]
fn a_client_that_loses_a_race_or_its_lease_does_not_hold_the_lock() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let old = grant(client, 600).await;
        let ada = grant(client, 600).await;

        // A client of 0.4.0 has found the lock free, and writes both keys just after a client of etcd has taken it.
        // It learns of that only from its place in the list.
        client.etcd().send(r#"POST /v3/lock/lock {"name":"am9i"}"#).await.json();
        let both_keys = json!({"mutations": [
            {"set": {"key": "job", "value": "old", "lease": old}},
            {"set": {"key": "job/plinth-lock-old", "value": "old", "lease": old}},
        ]});
        client.send(&format!("POST /v1/transactions {both_keys}")).await.json();
        let queue = client.send("GET /v1/leases?lock=job").await.json();
        assert_eq!(queue["leases"][0]["api"], "etcd");
        assert_eq!(queue["leases"][1]["lock"]["holds"], false);
        revoke(client, &old).await;

        // A waiter whose lease has ended is refused when its turn comes.
        let (reply, ()) = tokio::join!(acquire(client, &ada, "ada", "10s"), async {
            let is_queued = |queue: &Value| queue["leases"][1].is_object();
            client.until_json("GET /v1/leases?lock=job", is_queued).await;
            revoke(client, &ada).await;
            revoke(client, queue["leases"][0]["lease"].as_str().expect("a lease")).await;
        });
        assert_eq!(reply.status, 404);
        assert_eq!(client.send("GET /v1/locks/job").await.json()["held"], false);
        Ok(())
    });
    result.expect("the losers");
}

#[test]
fn repeated_requests_do_not_read_the_queue() {
    simulate_counting(async |bed| {
        let client = &bed.anonymous;
        let mut leases = Vec::new();
        for _ in 0..10 {
            let lease = grant(client, 600).await;
            acquire(client, &lease, "value", "0s").await;
            leases.push(lease);
        }
        let post = |name: &str, lease: &str, tickets: &str| {
            let body = json!({"lease": lease, "tickets": tickets});
            format!("POST /v1/locks/{name}?wait=0s {body}")
        };

        // A lock without a queue shows the reads of renewals and of background work.
        let allowed = range_reads_of(bed, &post("other", &leases[0], "off"), 200).await + 30;
        assert!(range_reads_of(bed, "GET /v1/leases?lock=job", 200).await >= 90);

        for (request, status) in [
            (post("job", &leases[0], "required"), 200),
            (post("job", &leases[1], "required"), 409),
            (post("job", &leases[9], "required"), 409),
            ("GET /v1/locks/job".to_owned(), 200),
        ] {
            let reads = range_reads_of(bed, &request, status).await;
            assert!(reads <= allowed, "{request}: {reads} reads, {allowed} allowed");
        }
    });
}

#[test]
fn a_waiter_whose_known_predecessor_has_moved_keeps_its_turn() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let ada = grant(client, 600).await;
        let bert = grant(client, 600).await;
        let cleo = grant(client, 600).await;

        // The gateway learns the order Ada, Bert, Cleo.
        let ticket = acquire(client, &ada, "ada", "0s").await.field("ticket");
        for lease in [&bert, &cleo, &cleo] {
            assert_eq!(acquire(client, lease, "waiter", "0s").await.status, 409);
        }

        // Ada loses her ticket, and gets the same key in the last place at another gateway.
        client.send(&format!("DELETE /v1/keys/{ticket}")).await.json();
        assert_eq!(acquire(&client.at(1), &ada, "ada", "0s").await.status, 409);
        for (lease, status) in [(&ada, 409), (&bert, 200), (&cleo, 409)] {
            assert_eq!(acquire(client, lease, "next", "0s").await.status, status);
        }

        revoke(client, &bert).await;
        assert_eq!(acquire(client, &ada, "ada", "0s").await.status, 409);
        assert_eq!(acquire(client, &cleo, "cleo", "0s").await.status, 200);
        Ok(())
    });
    result.expect("the order");
}

#[test]
fn a_follower_does_not_read_the_queue_when_waiters_join() {
    simulate_counting(async |bed| {
        // Only a read of the queue finds a holder that is a client of etcd.
        let client = &bed.anonymous;
        client.etcd().send(r#"POST /v3/lock/lock {"name":"am9i"}"#).await.json();
        let lease = grant(client, 600).await;
        let add_waiters = async |round: &str| {
            let before = range_reads(bed);
            for number in 0..60 {
                let key = format!("job/plinth-lock-{round}{number}");
                let body =
                    json!({"mutations": [{"set": {"key": key, "value": "v", "lease": lease}}]});
                client.send(&format!("POST /v1/transactions {body}")).await.json();
            }
            range_reads(bed) - before
        };

        let alone = add_waiters("a").await;
        let listener = client.listening(20 * SECOND);
        let (stream, followed) = tokio::join!(listener.send("GET /v1/locks/job"), add_waiters("b"));
        assert_eq!(event_names(&stream), ["holder"], "{}", stream.body);
        assert!(followed <= alone + 20, "{followed} reads with a follower, {alone} without");
    });
}

#[test]
fn a_queue_takes_its_documented_number_of_keys_although_they_fill_several_pages() {
    simulate_counting(async |bed| {
        let client = &bed.anonymous;
        let name = "n".repeat(120);
        for batch in 0..20 {
            let lease = grant(client, 600).await;
            let set = |number| {
                let key = format!("{name}/plinth-lock-{batch}-{number}");
                json!({"set": {"key": key, "value": "v".repeat(250), "lease": lease}})
            };
            let body = json!({"mutations": Vec::from_iter((0..500).map(set))});
            client.until(200, &format!("POST /v1/transactions {body}")).await;
        }

        for (status, detail) in [(409, "is taken"), (400, "more than 10000 keys")] {
            let body = json!({"lease": grant(client, 600).await});
            let reply = client.send(&format!("POST /v1/locks/{name}?wait=0s {body}")).await;
            assert_eq!(reply.status, status, "{}", reply.body);
            assert!(reply.body.contains(detail), "{}", reply.body);
        }
    });
}

#[test]
fn a_stream_of_holders_reports_an_outage_before_a_waiter_gives_up_and_then_recovers() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let ada = grant(client, 600).await;
        acquire(client, &ada, "ada", "0s").await.json();

        // The outage lasts until the brief stream ends, which is less than a waiter's 15 s.
        let brief = async {
            let stream = client.listening(10 * SECOND).send("GET /v1/locks/job").await;
            bed.power(3).await;
            stream
        };
        let outage = async {
            client.listening(SECOND).send("GET /v1/locks/job").await;
            bed.power(1).await;
        };
        let listener = client.listening(50 * SECOND);
        let (brief, long, ()) = tokio::join!(brief, listener.send("GET /v1/locks/job"), outage);

        assert_eq!(event_names(&brief), ["holder", "unavailable"], "{}", brief.body);
        assert_eq!(event_names(&long), ["holder", "unavailable", "holder"], "{}", long.body);
        Ok(())
    });
    result.expect("the streams");
}

#[test]
fn a_user_beyond_its_rate_keeps_and_replaces_its_leader_but_stores_nothing_else() {
    let result = simulate(1, None, async |bed| {
        let user = bed.add_user("jobs", "job", &["read", "write", "watch"]).await;
        let ada = grant(&user, 600).await;
        let bert = grant(&user, 600).await;
        let cleo = grant(&user, 600).await;
        let first = token(&acquire(&user, &ada, "ada", "0s").await);
        assert_eq!(acquire(&user, &bert, "bert", "0s").await.status, 409);

        // One read exceeds the limit for 30 s.
        user.send(&format!("PUT /v1/keys/jobdata {}", "x".repeat(50_000))).await.json();
        bed.service.until(200, r#"PATCH /v1/users/jobs {"bytes_per_second":1000}"#).await;
        user.until(429, "GET /v1/keys/jobdata").await;

        assert_eq!(token(&acquire(&user, &ada, "ada", "0s").await), first);
        assert_eq!(acquire(&user, &ada, "another value", "0s").await.status, 429);
        assert_eq!(acquire(&user, &cleo, "cleo", "0s").await.status, 429);

        // A request that is waiting at the release takes over in a later step.
        let mut waiting = Box::pin(acquire(&user, &bert, "bert", "20s"));
        assert!(timeout(SECOND, &mut waiting).await.is_err());
        revoke(&bed.service, &ada).await;
        assert!(token(&waiting.await) > first);
        assert_eq!(user.send("GET /v1/keys/jobdata").await.status, 429);
        Ok(())
    });
    result.expect("a leader");
}
