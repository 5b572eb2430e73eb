//! How the commands ask a cluster: with JSON, at the first of the named services that answers.

pub(crate) mod download;
mod events;
mod pool;
mod refused;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plinth_api::HEADER_TRACE;
use reqwest::blocking::{Client, RequestBuilder};
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

pub(crate) use self::download::download;
pub(crate) use self::events::{EventSource, Streamed};
pub(crate) use self::pool::GatewayPool;
use self::refused::{CHECK_FIRST, Silence};
pub(crate) use self::refused::{Refused, failed};
use super::client::client_builder;
use super::{tls, token};
use crate::flags::AskArgs;
use crate::output::{FAILURE, FIND_SYSTEM_TRANSACTION, USAGE};

/// How long an answer may take.
pub(crate) const ANSWER: Duration = Duration::from_secs(10);
/// The pause before a request is sent again.
const PAUSE: Duration = Duration::from_millis(50);

/// Asks for a document, or posts one and takes the answer.
pub(crate) fn request(
    args: &AskArgs,
    path: &str,
    body: Option<&Value>,
    limit: Duration,
) -> Result<Value, Refused> {
    let sent = body.map_or(Sent::Nothing, Sent::Post);
    Ok(exchange(args, path, &sent, limit)?.document)
}

/// What goes with a request.
pub(crate) enum Sent<'a> {
    Nothing,
    Post(&'a Value),
    /// A post that has an idempotency id: however often it is sent, it takes effect once.
    Named(&'a Value),
    /// A post that only reads.
    Query(&'a Value),
    /// A request without a body that may be repeated, such as the renewal of a lease.
    Idempotent(Method),
    /// A post whose idempotency key goes in the header.
    Keyed {
        key: &'a str,
        body: &'a Value,
    },
    Delete,
    Put(&'a Value),
    /// A change, under the tag that it is made on.
    Change {
        method: &'a Method,
        tag: &'a str,
        body: &'a Value,
    },
}

impl Sent<'_> {
    /// Returns true if a request to `path` can change something.
    fn is_write(&self, path: &str) -> bool {
        !matches!(self, Sent::Nothing | Sent::Query(_)) && !path.ends_with("dry_run=true")
    }

    /// Whether it does no harm to send it again without knowing what became of it.
    const fn is_repeatable(&self) -> bool {
        matches!(
            self,
            Sent::Nothing
                | Sent::Query(_)
                | Sent::Idempotent(_)
                | Sent::Named(_)
                | Sent::Keyed { .. }
        )
    }
}

/// What the cluster has answered with a success.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) tag: Option<String>,
    /// The URL of the request's trace, if it has one.
    pub(crate) trace: Option<String>,
    pub(crate) document: Value,
}

impl Answer {
    /// The document as what it should be.
    pub(crate) fn read<T: DeserializeOwned>(self) -> Result<T, Refused> {
        serde_json::from_value(self.document)
            .map_err(|error| Refused::new(FAILURE, format!("cannot parse the response: {error}")))
    }
}

/// Sends a request to the first service that answers, and takes its answer.
pub(crate) fn exchange(
    args: &AskArgs,
    path: &str,
    sent: &Sent<'_>,
    limit: Duration,
) -> Result<Answer, Refused> {
    let asked = Asked::new(args, limit)?;
    let mut silent: Option<Refused> = None;
    for base in &asked.bases {
        match asked.one(base, path, sent) {
            Err(refused)
                if refused.silence == Some(Silence::Unreached)
                    || refused.silence.is_some() && sent.is_repeatable() =>
            {
                // That one was there is not forgotten.
                let before = silent.and_then(|before| before.silence);
                let is_cut = before == Some(Silence::Cut);
                let silence = if is_cut { before } else { refused.silence };
                silent = Some(Refused { silence, ..refused });
            }
            Err(refused) => {
                let follows_unknown = silent.is_some_and(|before| before.is_unknown());
                return Err(Refused { follows_unknown, ..refused });
            }
            answer => return answer,
        }
    }
    Err(silent.unwrap_or_else(|| Refused::new(USAGE, "--url is empty".to_owned())))
}

/// Sends a read, or a write with an idempotency key, and retries transient failures such as a recovery.
pub(crate) fn insist(args: &AskArgs, path: &str, sent: &Sent<'_>) -> Result<Answer, Refused> {
    debug_assert!(sent.is_repeatable(), "it would be done twice");
    let deadline = Instant::now() + limit_before_cutoff(args, ANSWER);
    let (mut was_there, mut follows_unknown) = (false, false);
    loop {
        let refused = match exchange(args, path, sent, ANSWER) {
            Ok(answer) => return Ok(answer),
            Err(refused) => refused,
        };
        was_there |= refused.silence != Some(Silence::Unreached);
        follows_unknown |= refused.follows_unknown;
        // Don't wait for a service that was never reached.
        if !refused.may_pass() || !was_there || Instant::now() >= deadline {
            return Err(Refused { follows_unknown, ..refused });
        }
        follows_unknown |= refused.is_unknown();
        std::thread::park_timeout(PAUSE);
    }
}

/// Returns the token with which other commands would read `path` from the first service in `--url`. This is for a command
/// that makes its own connections, and that will report any failure itself.
pub(crate) fn find_token(args: &AskArgs, path: &str) -> Option<String> {
    let asked = Asked::new(args, ANSWER).ok()?;
    let base = asked.bases.first()?;

    let attempt = |token: Option<&str>| {
        let request = with_token(asked.request(asked.url(base, path)?, &Sent::Nothing), token);
        match asked.send(base, request, path, &Sent::Nothing) {
            Err(refused) if refused.wants_token() => Err(refused),
            _ => Ok(token.map(str::to_owned)),
        }
    };
    asked.authenticated(base, attempt, |_| false).ok()?
}

/// Shortens `limit` so that it ends no later than [`AskArgs::cutoff`].
fn limit_before_cutoff(args: &AskArgs, limit: Duration) -> Duration {
    args.cutoff.map_or(limit, |cutoff| limit.min(cutoff.saturating_duration_since(Instant::now())))
}

/// The services to ask, and the credentials to use.
struct Asked<'a> {
    args: &'a AskArgs,
    bases: Vec<String>,
    client: Client,
    /// How long one service may take to respond.
    limit: Duration,
    token: Option<String>,
    /// True once a request has been repeated as the administrator.
    needs_admin_token: AtomicBool,
}

impl Asked<'_> {
    fn new(args: &AskArgs, limit: Duration) -> Result<Asked<'_>, Refused> {
        let has_token = args.token_file.is_some() || args.admin_token_file.is_some();
        let bases = tls::choose_schemes(&args.url, args.ca.is_some(), has_token)
            .map_err(|error| Refused::new(USAGE, format!("--url: {error}")))?;
        let trusted = tls::trusting(args.ca.as_deref(), &bases)
            .map_err(|error| Refused::new(USAGE, format!("{error:#}")))?;

        let client = client_builder(args.cluster_id)
            .timeout(limit)
            .tls_backend_preconfigured(trusted)
            .build()
            .map_err(|error| Refused::new(FAILURE, crate::output::with_sources(&error)))?;
        let token = token::named(args).map_err(|message| Refused::new(USAGE, message))?;
        Ok(Asked { args, bases, client, limit, token, needs_admin_token: false.into() })
    }

    fn url(&self, base: &str, path: &str) -> Result<reqwest::Url, Refused> {
        reqwest::Url::parse(&format!("{base}{path}")).map_err(|error| {
            Refused::new(
                USAGE,
                format!("--url {base} is not of the form http://host:port: {error}"),
            )
        })
    }

    /// Makes an attempt with the token that the user has named, if any. Without one, it is repeated as the administrator
    /// if it is refused or its result `is_redacted`, and the cluster runs on this machine.
    ///
    /// Every request of every command gets its credentials here.
    fn authenticated<T>(
        &self,
        base: &str,
        attempt: impl Fn(Option<&str>) -> Result<T, Refused>,
        is_redacted: impl Fn(&T) -> bool,
    ) -> Result<T, Refused> {
        // An import would otherwise upload each batch twice.
        if self.needs_admin_token.load(Ordering::Relaxed)
            && let Some(token) = token::admin_token(base, &self.client)
        {
            return attempt(Some(&token));
        }

        let result = attempt(self.token.as_deref());

        let wants_token = result.as_ref().map_or_else(Refused::wants_token, is_redacted);
        if wants_token
            && self.token.is_none()
            && let Some(token) = token::admin_token(base, &self.client)
        {
            self.needs_admin_token.store(true, Ordering::Relaxed);
            return attempt(Some(&token));
        }
        result
    }

    /// Asks one service.
    fn one(&self, base: &str, path: &str, sent: &Sent<'_>) -> Result<Answer, Refused> {
        let url = self.url(base, path)?;
        let answer = self.authenticated(
            base,
            |token| self.send(base, with_token(self.request(url.clone(), sent), token), path, sent),
            |answer| matches!(sent, Sent::Nothing) && answer.document["redacted"] == true,
        );
        answer.map_err(|refused| Refused { is_write: sent.is_write(path), ..refused })
    }

    fn request(&self, url: reqwest::Url, sent: &Sent<'_>) -> RequestBuilder {
        let request = match sent {
            Sent::Nothing => self.client.get(url),
            Sent::Post(body) | Sent::Named(body) | Sent::Query(body) => {
                self.client.post(url).json(body)
            }
            Sent::Idempotent(method) => self.client.request(method.clone(), url),
            Sent::Keyed { key, body } => {
                self.client.post(url).header("Idempotency-Key", *key).json(body)
            }
            Sent::Delete => self.client.delete(url),
            Sent::Put(body) => self.client.put(url).json(body),
            Sent::Change { method, tag, body } => {
                let request = self.client.request(Method::clone(method), url);
                request.header("If-Match", *tag).json(body)
            }
        };
        let request = match self.args.cutoff {
            Some(_) => request.timeout(limit_before_cutoff(self.args, self.limit)),
            None => request,
        };
        // Gateways answer a value as it is unless they are asked for JSON.
        request.header("accept", "application/json")
    }

    fn send(
        &self,
        base: &str,
        request: RequestBuilder,
        path: &str,
        sent: &Sent<'_>,
    ) -> Result<Answer, Refused> {
        let changes = sent.is_write(path) && !matches!(sent, Sent::Idempotent(_));
        let unreachable = |error| unreachable(base, changes, error);
        let answer = request.send().map_err(unreachable)?;
        let status = answer.status();
        let header = |name| Some(answer.headers().get(name)?.to_str().ok()?.to_owned());
        let (tag, trace) = (header("etag"), header(HEADER_TRACE));
        if let Some(target) = header("location").filter(|_| status.is_redirection()) {
            let message =
                format!("{base} redirects to {target}; if you trust that, name it in --url");
            return Err(Refused::of_response(status, Value::Null, message));
        }

        let text = answer.text().map_err(unreachable)?;
        let document: Value = serde_json::from_str(&text).map_err(|_| {
            let message = if text.starts_with(plinth_tls::PLAINTEXT_REFUSAL) {
                let secure = base.replacen("http", "https", 1);
                format!("{base} requires TLS; use {secure}, and name its authority with --ca")
            } else {
                format!("{base}{path} returned {status} with a non-JSON body")
            };
            Refused::of_response(status, Value::Null, message)
        })?;
        if status.is_success() {
            return Ok(Answer { tag, trace, document });
        }

        // The trace of a change that was begun shows the step that failed.
        let mut refused = refusal(self.args, status, document);
        if let Some(trace) = trace
            && matches!(sent, Sent::Change { .. })
            && refused.is_unknown()
        {
            refused.message += &format!("\ntrace: {trace}{FIND_SYSTEM_TRANSACTION}");
        }
        Err(refused)
    }
}

fn with_token(request: RequestBuilder, token: Option<&str>) -> RequestBuilder {
    match token {
        Some(token) => request.bearer_auth(token),
        None => request,
    }
}

fn refusal(args: &AskArgs, status: StatusCode, document: Value) -> Refused {
    let detail = document.get("detail").and_then(Value::as_str).unwrap_or("no detail");
    let mut message = format!("{detail} ({status})");
    if status == StatusCode::UNAUTHORIZED
        && args.token_file.is_none()
        && args.admin_token_file.is_none()
    {
        message += "; use --token-file FILE or --admin-token-file FILE";
    }
    if status == StatusCode::NOT_FOUND && document.get("detail").is_none() {
        message += "; --url must name a gateway's HTTP port, such as 4000, and not etcd's port";
    }
    Refused::of_response(status, document, message)
}

fn unreachable(base: &str, changes: bool, error: reqwest::Error) -> Refused {
    // If the connection failed, the request was never sent.
    let silence = if error.is_connect() { Silence::Unreached } else { Silence::Cut };
    let advice = if changes && silence == Silence::Cut {
        CHECK_FIRST
    } else if base.starts_with("https://") {
        "is the cluster up? Select a gateway or coordinator with --url or PLINTH_URL, and write http:// if it has no TLS"
    } else {
        "is the cluster up? Select a gateway or coordinator with --url or PLINTH_URL"
    };
    let why = crate::output::with_sources(&error.without_url());
    let message = format!("no response from {base}: {why}; {advice}");
    Refused { silence: Some(silence), ..Refused::new(FAILURE, message) }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Ipv4Addr, TcpListener};

    use plinth_api::{ErrorCode, Problem};
    use serde_json::json;

    use super::*;
    use crate::output::ErrorKind;

    fn args(url: String) -> AskArgs {
        AskArgs { url, ..AskArgs::default() }
    }

    #[test]
    fn a_change_whose_answer_is_lost_may_have_been_done() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let args = args(url);
        let ask = |sent: &Sent<'_>| exchange(&args, "/v1/nodes/a", sent, ANSWER).err().unwrap();
        let (read, change) = std::thread::scope(|scope| {
            // Takes each request, and closes the connection in place of an answer.
            scope.spawn(|| {
                for _ in 0..2 {
                    let (mut connection, _) = listener.accept().unwrap();
                    assert_ne!(connection.read(&mut [0; 1024]).unwrap(), 0);
                }
            });
            (ask(&Sent::Nothing), ask(&Sent::Delete))
        });
        assert!(read.message.contains("is the cluster up?"), "{}", read.message);
        assert!(change.message.contains("may have been applied"), "{}", change.message);
        assert_eq!(
            (read.kind(), change.kind()),
            (ErrorKind::Unavailable, ErrorKind::UnknownOutcome)
        );
        drop(listener);
        let refused = ask(&Sent::Delete);
        assert_eq!(refused.kind(), ErrorKind::Unavailable);
        assert!(refused.message.contains("is the cluster up?"), "{}", refused.message);
    }

    /// Answers one request for each of these bodies, or closes the connection where there is none.
    pub(crate) fn serve(listener: &TcpListener, answers: &[Option<(u16, Value)>]) -> Vec<String> {
        let answer = |answer: &Option<(u16, Value)>| {
            let (mut connection, _) = listener.accept().unwrap();
            let mut request = vec![0; 4096];
            let read = connection.read(&mut request).unwrap();
            if let Some((status, body)) = answer {
                let body = body.to_string();
                let head = format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n", body.len());
                write!(connection, "{head}connection: close\r\n\r\n{body}").unwrap();
            }
            String::from_utf8_lossy(&request[..read]).into_owned()
        };
        answers.iter().map(answer).collect()
    }

    #[test]
    fn the_next_is_asked_where_one_does_not_answer() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let nobody = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
        let args = args(format!("{nobody},{}", listener.local_addr().unwrap()));
        let (requests, answer) = std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &[Some((200, json!({"a": 1})))]));
            let answer = exchange(&args, "/v1/nodes/a", &Sent::Delete, ANSWER).unwrap();
            (server.join().unwrap(), answer)
        });
        assert!(requests[0].starts_with("DELETE /v1/nodes/a "), "{requests:?}");
        assert_eq!(answer.document, json!({"a": 1}));
    }

    #[test]
    fn what_has_a_name_is_sent_until_there_is_an_answer() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let args = args(listener.local_addr().unwrap().to_string());
        let problem = |retryable| json!({"code": "conflict", "retryable": retryable});
        let answers = [None, Some((409, problem(true))), Some((409, problem(false)))];
        let refused = std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &answers));
            let refused = insist(&args, "/v1/transactions", &Sent::Named(&json!({}))).unwrap_err();
            assert_eq!(server.join().unwrap().len(), 3);
            refused
        });
        assert!(refused.is(ErrorCode::Conflict) && !refused.is_retryable());
        assert_eq!(refused.kind(), ErrorKind::UnknownOutcome, "the first attempt may still commit");
    }

    #[test]
    fn a_proxys_error_page_is_treated_like_a_lost_response() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let args = args(listener.local_addr().unwrap().to_string());
        let page = |status| Some((status, json!("<h1>no upstream</h1>")));
        let last = Some((501, json!({"code": "not_implemented"})));
        let responses = [page(502), page(503), page(504), last];

        let refused = std::thread::scope(|scope| {
            scope.spawn(|| serve(&listener, &responses));
            insist(&args, "/v1/transactions", &Sent::Named(&json!({}))).unwrap_err()
        });
        assert!(refused.is(ErrorCode::NotImplemented), "{refused}");
        assert_eq!(refused.kind(), ErrorKind::UnknownOutcome, "the proxy may have forwarded it");
    }

    #[test]
    fn a_change_that_fails_halfway_links_to_its_trace() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let args = args(listener.local_addr().unwrap().to_string());
        let server = std::thread::spawn(move || {
            let (mut connection, _) = listener.accept().unwrap();
            assert_ne!(connection.read(&mut [0; 4096]).unwrap(), 0);
            let body = json!(Problem::new(ErrorCode::CommitUnknownResult, "it exited")).to_string();
            let head = format!("HTTP/1.1 409 x\r\ncontent-length: {}\r\n", body.len());
            write!(connection, "{head}{HEADER_TRACE}: http://ui/trace/1\r\n\r\n{body}").unwrap();
            connection
        });

        let sent = Sent::Change { method: &Method::PATCH, tag: "*", body: &json!({}) };
        let refused = exchange(&args, "/v1/config", &sent, ANSWER).unwrap_err();
        assert!(refused.message.contains("\ntrace: http://ui/trace/1?"), "{refused}");
        server.join().unwrap();
    }

    #[test]
    fn only_a_write_can_have_an_unknown_outcome() {
        use ErrorKind::{ConditionFailed, Failed, Unavailable, UnknownOutcome};

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let args = args(listener.local_addr().unwrap().to_string());
        let problem = |code: ErrorCode| (code.status().as_u16(), json!(Problem::new(code, "")));
        for (response, of_read, of_write) in [
            (problem(ErrorCode::CheckFailed), ConditionFailed, ConditionFailed),
            (problem(ErrorCode::Forbidden), ErrorKind::Refused, ErrorKind::Refused),
            (problem(ErrorCode::NotReady), Unavailable, Unavailable),
            (problem(ErrorCode::Overloaded), Unavailable, Unavailable),
            (problem(ErrorCode::DeadlineExceeded), Unavailable, UnknownOutcome),
            (problem(ErrorCode::Internal), Failed, UnknownOutcome),
            ((502, json!("bad gateway")), Unavailable, UnknownOutcome),
        ] {
            let responses = vec![Some(response); 3];
            let kind = |path, sent| exchange(&args, path, &sent, ANSWER).unwrap_err().kind();
            let kinds = std::thread::scope(|scope| {
                scope.spawn(|| serve(&listener, &responses));
                [
                    kind("/a", Sent::Nothing),
                    kind("/a?b&dry_run=true", Sent::Delete),
                    kind("/a", Sent::Delete),
                ]
            });
            assert_eq!(kinds, [of_read, of_read, of_write], "{:?}", responses[0]);
        }
    }
}
