//! Turns the errors of `object_store` into a cause and, where one is known, a remedy.

use crate::Error;

const VIRTUAL_HOST: &str = "the server wants the bucket in the host name: give an endpoint such as https://{bucket}.example.com";
const PERMISSIONS: &str = "the credentials must allow put, get, list and delete";
const RETENTION: &str = "remove the retention policy, hold or lease that protects the objects";
const REGION: &str = "give the bucket's region with --region";

/// The failures that no retry cures, each by a part of its description, with the remedy.
const REFUSALS: [(&str, &str); 29] = [
    ("NoSuchBucket:", "create the bucket first"),
    ("InvalidAccessKeyId:", "check the credentials and the endpoint"),
    ("SignatureDoesNotMatch:", "check the secret key"),
    ("AccessDenied:", PERMISSIONS),
    ("AuthenticationRequired:", "check the credentials"),
    ("ContainerNotFound:", "create the container first"),
    ("AuthenticationFailed:", "check the account's name in the endpoint, and its key or token"),
    ("InvalidAuthenticationInfo:", "check the account's name in the endpoint, and the identity"),
    ("AuthorizationPermissionMismatch:", PERMISSIONS),
    ("AuthorizationFailure:", "check the account's network rules and the credentials"),
    (
        "InsufficientAccountPermissions:",
        "use the account's primary endpoint, or enable read access to its secondary",
    ),
    ("RetentionPolicyNotMet:", RETENTION),
    ("ObjectUnderActiveHold:", RETENTION),
    // Of a deletion in one of Azure's batches, `object_store` keeps only the status.
    ("HTTP 401:", "check the credentials"),
    ("HTTP 403:", PERMISSIONS),
    ("HTTP 409:", RETENTION),
    ("HTTP 412:", RETENTION),
    // Reading a missing object is no error, so this is a listing that was taken for the name of an object.
    ("NoSuchKey:", "if the endpoint has the bucket's name in it, write {bucket} in its place"),
    ("SecondLevelDomainForbidden:", VIRTUAL_HOST),
    ("PathStyleDomainForbidden:", VIRTUAL_HOST),
    ("VirtualHostDomainRequired:", VIRTUAL_HOST),
    ("AuthorizationHeaderMalformed:", REGION),
    ("redirect without LOCATION", REGION),
    (
        "x-amz-checksum-sha256",
        "if the server has no checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required",
    ),
    ("UnknownIssuer", TRUST),
    ("CaUsedAsEndEntity", TRUST),
    (
        "certificate not valid for name",
        "the certificate's subjectAltName must have the endpoint's host name or address",
    ),
    ("certificate expired", "renew the server's certificate"),
    ("certificate: Expired", "renew the server's certificate"),
];
const TRUST: &str = "set AWS_CA_BUNDLE to a file with the server's certificate or its authority's; for gs:// and az://, \
    add the authority to the system's";

/// Returns the error for an `action` such as "read s3://bucket/name".
pub(super) fn explain(action: &str, error: &object_store::Error) -> Error {
    let why = describe(error);
    match REFUSALS.iter().find(|(sign, _)| why.contains(sign)) {
        Some((_, remedy)) => {
            // The TLS library's name for this cause means nothing to an operator.
            let why = why.replace("Other(OtherError(CaUsedAsEndEntity))", "it is self-signed");
            Error::Settings(format!("cannot {action}: {}; {remedy}", why.trim_end_matches('.')))
        }
        None => Error::Unavailable(format!("cannot {action}: {why}")),
    }
}

/// Returns the text of an element in a server's error. All three clouds use the same form.
pub(super) fn element<'a>(error: &'a str, name: &str) -> Option<&'a str> {
    Some(error.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Returns the code, message and cause of a server's error, or else the innermost cause.
fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    if let Some(code) = element(&text, "Code") {
        // Azure appends the request's id and time, which would make each repetition look like a new error.
        let message = element(&text, "Message").and_then(|message| message.lines().next());
        let message = message.unwrap_or("no message");
        return match stated_cause(&text) {
            Some(cause) => format!("{code}: {message} ({cause})"),
            None => format!("{code}: {message}"),
        };
    }

    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let innermost = causes.last().map(ToString::to_string).unwrap_or_default();
    shorten(&refused_deletion(&innermost).unwrap_or(innermost))
}

/// Returns the cause that Google or Azure states beside its fixed message.
fn stated_cause(error: &str) -> Option<String> {
    let cause = match element(error, "AuthenticationErrorDetail") {
        // The later sentences, quotations and brackets have the signature, the signed string and the current time.
        Some(detail) => {
            let sentence = detail.lines().next()?.split(". ").next()?.split(": ").next()?;
            let unquoted: String = sentence.split(['\'', '[', ']']).step_by(2).collect();
            unquoted.split_whitespace().collect::<Vec<_>>().join(" ")
        }
        None => element(error, "Details")?.trim().to_owned(),
    };
    (!cause.is_empty()).then(|| shorten(cause.trim_end_matches('.')))
}

/// S3 and Azure refuse single keys of a bulk deletion inside a successful response, which `object_store` reports only as
/// `… for key KEY: MESSAGE (code: CODE)`. Returns that in the form of other errors, and without the key.
fn refused_deletion(error: &str) -> Option<String> {
    let (rest, code) = error.strip_suffix(')')?.rsplit_once(" (code: ")?;
    let (_, message) = rest.split_once(": ")?;
    let kind = if code.parse::<u16>().is_ok() { "HTTP " } else { "" };
    Some(format!("{kind}{code}: {message}"))
}

fn shorten(text: &str) -> String {
    text.chars().take(500).collect()
}
