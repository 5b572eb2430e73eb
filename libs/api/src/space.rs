//! The space that prefixes take.
