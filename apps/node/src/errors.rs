//! Describes and classifies the errors that keep a service from starting.

use std::io;

/// An error with what caused it, as one line.
#[must_use]
pub fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

/// Returns true if resolving or binding an address may succeed later. The resolver's errors have no kind of their own, so
/// this lists the permanent ones: a malformed address, and a privileged port.
#[must_use]
pub fn is_temporary(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::PermissionDenied)
}
