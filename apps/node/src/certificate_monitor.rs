//! Reports a service's certificate in its metrics, its log and the cluster's status.

use std::time::Duration;

use plinth_api::foreman::CertificateStatus;
use plinth_service::Context;
use plinth_telemetry::MetricError;
use plinth_tls::{CertificateInfo, Credentials, format_time};
use tokio::time::sleep;

const DAY_MS: u64 = 86_400_000;
/// How long before expiry the warning appears. `PlinthCertificateExpires` in the alert rules uses the same period.
const WARNING_DAYS: u64 = 30;
const INTERVAL: Duration = Duration::from_secs(1);

/// Follows the certificate for as long as the service runs.
pub(crate) fn monitor(context: &Context, credentials: Credentials) -> Result<(), MetricError> {
    if let Err(error) = credentials.require_address(&context.pid().address) {
        tracing::warn!(%error, "peers will refuse this service's certificate");
    }
    // A worker starts with its foreman's files, which may be a second older than the directory.
    credentials.reload();
    // A vector without labels has no sample until it is set, whereas a plain gauge would claim an expiry in 1970.
    let expiry = context.metrics().gauge_vec(
        "tls_certificate_expiry_timestamp_seconds",
        "When the first certificate of the chain in use expires, in seconds since 1970",
        &[],
    )?;
    let refused = context.metrics().gauge(
        "tls_certificate_refused",
        "1 while the certificate files on disk are unusable and earlier ones are in use",
    )?;
    let context = context.clone();
    context.scope().clone().spawn("certificate", async move {
        let mut logged = None;
        loop {
            let status = credentials.status();
            let first = status.first_to_expire.as_ref();
            let expires_unix_ms = first.map(|certificate| certificate.expires_unix_ms);
            if let Some(unix_ms) = expires_unix_ms {
                expiry.with_label_values::<&str>(&[]).set((unix_ms / 1_000).cast_signed());
            }
            refused.set(status.refusal.is_some().into());
            let warning = first.and_then(|it| expiry_warning(it, context.runtime().unix_ms()));
            // The text contains the number of days left, so it is logged once a day.
            if let Some(text) = warning.as_ref().filter(|_| warning != logged) {
                tracing::warn!("{text}");
            }
            logged.clone_from(&warning);
            let refusal = status.refusal.map(|reason| {
                format!(
                    "the new certificate files were refused, and a restart would fail: {reason}"
                )
            });
            let problems = warning.into_iter().chain(refusal).collect();
            context.set_certificate(CertificateStatus { expires_unix_ms, problems });
            sleep(INTERVAL).await;
        }
    });
    Ok(())
}

fn expiry_warning(certificate: &CertificateInfo, now_unix_ms: u64) -> Option<String> {
    let when = match certificate.expires_unix_ms.saturating_sub(now_unix_ms).div_ceil(DAY_MS) {
        0 => "expired".to_owned(),
        1 => "expires within a day,".to_owned(),
        days @ ..=WARNING_DAYS => format!("expires within {days} days,"),
        _ => return None,
    };
    let at = format_time(certificate.expires_unix_ms);
    Some(if certificate.is_authority {
        let subject = &certificate.subject;
        format!("the certificate of the authority {subject} {when} at {at}; replace the authority")
    } else {
        format!(
            "the certificate {when} at {at}; renew it with `plinth certs renew` or your own authority"
        )
    })
}

#[cfg(test)]
mod tests {
    use plinth_runtime::Runtime;
    use plinth_tls::Authority;

    use super::*;

    #[test]
    fn the_warning_starts_thirty_days_before_expiry() {
        let issued = Authority::new("test", &Runtime::real()).unwrap().issue("a", &[]).unwrap();
        let certificate = CertificateInfo::all(issued.certificate.as_bytes()).remove(0);
        let before = |ms| expiry_warning(&certificate, certificate.expires_unix_ms - ms);
        assert_eq!(before(30 * DAY_MS + 1), None);
        assert!(before(30 * DAY_MS).unwrap().contains("within 30 days"));
        assert!(before(1).unwrap().contains("within a day"));
        assert!(before(0).unwrap().contains("expired at"));
    }
}
