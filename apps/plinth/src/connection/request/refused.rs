//! The error of a request, and its classification for scripts.

use std::fmt;
use std::process::ExitCode;

use plinth_api::follow::{FOLLOWING, IMPORT_FACT};
use plinth_api::{ErrorCode, Problem};
use reqwest::StatusCode;
use serde::Deserialize as _;
use serde_json::Value;

use crate::output::{ErrorKind, FAILURE, USAGE, print_error};

/// The advice for a write whose outcome is unknown.
pub(super) const CHECK_FIRST: &str =
    "the request may have been applied; check before you repeat it";

/// The failure of a request, or of the command that makes it.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) status: u8,
    pub(crate) message: String,
    /// What the cluster has answered; none where nobody has.
    pub(super) answer: Option<(StatusCode, Value)>,
    /// How nobody has answered, where that is why.
    pub(super) silence: Option<Silence>,
    /// True if an earlier attempt of the request may have taken effect, or still may.
    pub(crate) follows_unknown: bool,
    /// True if the request was meant to change something.
    pub(super) is_write: bool,
    /// The class of an error that the command has detected itself.
    pub(super) own_kind: ErrorKind,
}

/// How a request was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// Nobody was there to be asked.
    Unreached,
    /// A service was there, and its answer was lost. Or a proxy has responded in its place.
    Cut,
}

impl Refused {
    pub(crate) fn new(status: u8, message: String) -> Refused {
        let own_kind = if status == USAGE { ErrorKind::Usage } else { ErrorKind::Failed };
        Refused {
            status,
            message,
            answer: None,
            silence: None,
            follows_unknown: false,
            is_write: false,
            own_kind,
        }
    }

    /// Creates an error of this class, with the exit status of a failure.
    pub(crate) fn of_kind(own_kind: ErrorKind, message: String) -> Refused {
        Refused { own_kind, ..Refused::new(FAILURE, message) }
    }

    /// Creates the error for a response that is not a success.
    pub(crate) fn of_response(status: StatusCode, body: Value, message: String) -> Refused {
        // The error page of a load balancer means that its gateway is silent, before or after it got the request.
        let is_from_proxy =
            matches!(status.as_u16(), 500 | 502..=504 | 520..=530) && body.get("code").is_none();
        let silence = is_from_proxy.then_some(Silence::Cut);
        Refused { answer: Some((status, body)), silence, ..Refused::new(FAILURE, message) }
    }

    /// Replaces the message, and keeps the cause.
    pub(crate) fn reworded(self, message: String) -> Refused {
        Refused { message, ..self }
    }

    /// Classifies the error. Doubt about a write comes first, because no later response rules out an earlier attempt.
    pub(crate) fn kind(&self) -> ErrorKind {
        if self.is_write && (self.follows_unknown || self.is_unknown()) {
            return ErrorKind::UnknownOutcome;
        }

        if self.is(ErrorCode::CheckFailed) || self.is(ErrorCode::Conflict) || self.has_changed() {
            ErrorKind::ConditionFailed
        } else if self.is(ErrorCode::KeyNotFound) || self.is(ErrorCode::NotFound) {
            ErrorKind::NotFound
        } else if self.awaits_operator() {
            ErrorKind::Refused
        } else if self.may_pass()
            || self.is(ErrorCode::Damaged)
            || self.has_status(StatusCode::TOO_MANY_REQUESTS)
        {
            ErrorKind::Unavailable
        } else if self.answer.as_ref().is_some_and(|(status, _)| status.is_client_error()) {
            ErrorKind::Refused
        } else {
            self.own_kind
        }
    }

    /// Returns what to do next. The last response alone cannot decide that, because it is unaware of earlier attempts.
    fn advice(&self) -> Option<&'static str> {
        if self.kind() == ErrorKind::UnknownOutcome {
            return self.is_write.then_some(CHECK_FIRST);
        }

        let (_, problem) = self.answer.as_ref()?;
        match problem.get("retry")?.as_str()? {
            "same_request" if !self.awaits_operator() => Some("retry later"),
            "begin_again" if self.is_retryable() => Some("begin again"),
            _ => None,
        }
    }

    /// Appends the advice to the first line of the message.
    fn add_advice(&mut self) {
        if let Some(advice) = self.advice().filter(|it| !self.message.contains(it)) {
            let line_end = self.message.find('\n').unwrap_or(self.message.len());
            self.message.insert_str(line_end, &format!("; {advice}"));
        }
    }

    /// Returns true if a standby has refused a request that only its primary can serve.
    pub(crate) fn is_from_standby(&self) -> bool {
        let problem = self.answer.as_ref().and_then(|(_, body)| Problem::deserialize(body).ok());
        problem.is_some_and(|it| it.is_from_standby())
    }

    /// Returns true if a read-only cluster has refused a write.
    pub(crate) fn is_read_only(&self) -> bool {
        self.fact(plinth_api::read_only::FACT).is_some()
    }

    /// Returns true if the cluster refuses the request until an operator changes its role.
    pub(crate) fn awaits_operator(&self) -> bool {
        self.is_from_standby() || self.is_read_only() || self.fact(IMPORT_FACT) == Some(FOLLOWING)
    }

    /// Whether it is because something has changed meanwhile.
    pub(crate) fn has_changed(&self) -> bool {
        self.has_status(StatusCode::PRECONDITION_FAILED)
    }

    /// Whether the cluster says this.
    pub(crate) fn is(&self, code: ErrorCode) -> bool {
        let said = self.answer.as_ref().and_then(|(_, problem)| problem.get("code")?.as_str());
        said == Some(code.as_str())
    }

    /// Returns one of the `facts` of the cluster's response.
    pub(crate) fn fact(&self, name: &str) -> Option<&str> {
        let (_, problem) = self.answer.as_ref()?;
        problem.get("facts")?.get(name)?.as_str()
    }

    fn has_status(&self, status: StatusCode) -> bool {
        self.answer.as_ref().is_some_and(|(answered, _)| *answered == status)
    }

    /// Whether the cluster says that the same request may succeed later.
    pub(super) fn is_retryable(&self) -> bool {
        let said =
            self.answer.as_ref().and_then(|(_, problem)| problem.get("retryable")?.as_bool());
        said.unwrap_or_default()
    }

    /// Whether it may be otherwise in a moment: nobody answers, or the cluster says so.
    ///
    /// A standby says so for the sake of clients behind a load balancer, but it stays a standby until an operator acts.
    /// The same holds for a read-only cluster, and for one that follows etcd.
    pub(crate) fn may_pass(&self) -> bool {
        self.silence.is_some() || self.is_retryable() && !self.awaits_operator()
    }

    /// Whether nobody knows if it took effect.
    pub(crate) fn is_unknown(&self) -> bool {
        match &self.answer {
            // A standby, a follower or a read-only cluster applies nothing. It only cannot speak for earlier attempts, which the command knows itself.
            Some((_, problem)) if self.silence.is_none() => {
                problem.get("outcome").is_some_and(|outcome| outcome == "unknown")
                    && !self.awaits_operator()
            }
            _ => self.silence == Some(Silence::Cut),
        }
    }

    /// Whether the administrator's token may help.
    pub(super) fn wants_token(&self) -> bool {
        // A caller without a token is forbidden if the user `anonymous` exists, but lacks the grant.
        self.has_status(StatusCode::UNAUTHORIZED)
            || self.is(ErrorCode::Forbidden)
            || self.is(ErrorCode::SystemKey)
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Refused {}

/// Prints the error that ends a command, and returns the exit status.
pub(crate) fn failed(mut refused: Refused) -> ExitCode {
    let kind = refused.kind();
    refused.add_advice();

    let problem = refused.answer.map(|(_, body)| body).filter(|body| body.get("code").is_some());
    print_error(kind, &refused.message, problem.as_ref());
    ExitCode::from(if refused.status == FAILURE { kind.exit_status() } else { refused.status })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standbys_refusal_is_final_unless_an_earlier_attempt_is_in_doubt() {
        let problem = Problem::new(ErrorCode::NotReady, "why").with("standby", true);
        let body = serde_json::to_value(problem).unwrap();
        let refused = Refused::of_response(ErrorCode::NotReady.status(), body, "why".to_owned());
        assert!(!refused.may_pass());
        assert_eq!((refused.kind(), refused.advice()), (ErrorKind::Refused, None));

        let in_doubt = Refused { is_write: true, follows_unknown: true, ..refused };
        assert_eq!(in_doubt.advice(), Some(CHECK_FIRST));
    }

    #[test]
    fn the_advice_follows_from_the_outcome_of_all_attempts() {
        for (code, is_write, follows_unknown, advice) in [
            (ErrorCode::NotReady, true, false, Some("retry later")),
            (ErrorCode::NotReady, true, true, Some(CHECK_FIRST)),
            (ErrorCode::DeadlineExceeded, true, false, Some(CHECK_FIRST)),
            (ErrorCode::DeadlineExceeded, false, false, Some("retry later")),
            (ErrorCode::TransactionEnded, true, false, Some("begin again")),
            (ErrorCode::TransactionEnded, true, true, Some(CHECK_FIRST)),
            (ErrorCode::Forbidden, true, false, None),
        ] {
            let problem = serde_json::to_value(Problem::new(code, "why")).unwrap();
            let last = Refused::of_response(code.status(), problem, "why\nhint".to_owned());
            let mut refused = Refused { is_write, follows_unknown, ..last };
            refused.add_advice();

            let advice = advice.map(|it| format!("; {it}")).unwrap_or_default();
            assert_eq!(refused.message, format!("why{advice}\nhint"), "{code:?}");
        }
    }
}
