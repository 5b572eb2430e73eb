//! Empty: only the static library that the dependency compiles is used.
