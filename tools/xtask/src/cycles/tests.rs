use std::io;
use std::path::Path;

/// Checks a crate that begins in `lib.rs`.
fn check(files: &[(&str, &str)]) -> anyhow::Result<Vec<String>> {
    let read = |path: &Path| match files.iter().find(|(name, _)| Path::new(name) == path) {
        Some((_, text)) => Ok((*text).to_owned()),
        None => Err(io::ErrorKind::NotFound.into()),
    };
    super::check(Path::new("lib.rs"), &read)
}

/// Returns the steps of all reported cycles.
fn steps(files: &[(&str, &str)]) -> Vec<String> {
    let messages = check(files).expect("a valid crate");
    let lines = messages.iter().flat_map(|message| message.lines().skip(1));
    lines.map(|line| line.trim().to_owned()).collect()
}

/// Returns true if some code in `b.rs` imports from `a.rs`, which itself imports from `b.rs`.
fn closes_cycle(code: &str) -> bool {
    let root = "mod a; mod b; mod face { pub use crate::a::*; } pub use a::{A as Renamed, a};";
    let a = "use crate::b::B; pub enum A { One } pub fn a() {} pub trait T {} pub const N: u8 = 1;";
    let b = format!("pub struct B; {code}");
    !steps(&[("lib.rs", root), ("a.rs", a), ("b.rs", &b)]).is_empty()
}

#[test]
fn every_way_to_name_an_item_is_an_import() {
    for code in [
        "use crate::a::A;",
        "use super::{a::{T as _}};",
        "use crate::Renamed;",
        "use crate::face::A;",
        "use crate::a; fn f() { a(); }",
        "use crate::a::{self as other}; fn f() { other::a(); }",
        "use crate::a::*; fn f(_: Vec<A>) {}",
        "use crate::a::*; fn f() { match 1 { N => {} _ => {} } }",
        "pub use crate::a::A; fn f(_: A) {}",
        "fn f() { use crate::a::A; }",
        "fn f() { crate::a::A::One; }",
        "fn f() { <B as crate::a::T>::f(); }",
        "fn f() { assert!(g(0..crate::a::N)); }",
        "#[arg(default_value_t = crate::a::N)] struct C;",
        "mod inline { use super::super::a::A; }",
        "#[cfg(not(test))] use crate::a::A;",
    ] {
        assert!(closes_cycle(code), "{code}");
    }
}

#[test]
fn reexports_tests_and_namesakes_are_no_imports() {
    for code in [
        "",
        "pub(crate) use crate::a::A;",
        "pub use crate::a::a; fn f(a: u8) -> u8 { a }",
        "pub use crate::a::a; fn f() { assert!(B.a()); }",
        "#[cfg(test)] use crate::a::A;",
        "#[cfg(test)] mod tests { use crate::a::A; }",
        "#[cfg(test)] mod absent;",
        "#[test] fn f() { crate::a::a(); }",
        "impl B { #[cfg(test)] fn f(_: crate::a::A) {} }",
        "/// See [`crate::a::A`].\nconst TEXT: &str = \"crate::a::A\";",
        "use other::a; fn f() { a::a(); }",
        "use crate::a::*; use other::A; fn f(_: A) {}",
    ] {
        assert!(!closes_cycle(code), "{code}");
    }
}

#[test]
fn the_message_shows_the_shortest_cycle_with_its_names() {
    let messages = check(&[
        ("lib.rs", "mod a; mod b; mod c;"),
        ("a.rs", "use crate::b::B; pub struct A;"),
        ("b.rs", "use crate::c::{C, D}; pub struct B;"),
        ("c.rs", "use crate::{a::A, b::B}; pub struct C; pub struct D;"),
    ]);
    let expected = [
        "3 files import each other; move the shared items below their users. The shortest cycle is:",
        "  b.rs -> c.rs: C, D",
        "  c.rs -> b.rs: B",
    ];
    assert_eq!(messages.expect("a valid crate"), [expected.join("\n")]);
}

#[test]
fn a_submodule_may_use_its_parent_but_no_sibling_that_uses_it() {
    let with_second = |second| {
        steps(&[
            ("lib.rs", "mod a;"),
            ("a.rs", "mod one; mod two; pub struct A(one::One, self::two::Two);"),
            ("a/one.rs", "use super::{A, two::Two}; pub struct One;"),
            ("a/two/mod.rs", second),
        ])
    };
    assert!(with_second("use super::A; pub struct Two;").is_empty());
    assert_eq!(
        with_second("use super::one::One; pub struct Two;"),
        ["a/one.rs -> a/two/mod.rs: Two", "a/two/mod.rs -> a/one.rs: One"]
    );
}

#[test]
fn a_cycle_can_lead_from_a_parent_through_its_child() {
    let found = steps(&[
        ("lib.rs", "mod a; #[path = \"other.rs\"] mod b;"),
        ("a.rs", "mod child; pub fn run() { child::step(); }"),
        ("a/child.rs", "pub fn step() { crate::b::help(); }"),
        ("other.rs", "pub fn help() { crate::a::run(); }"),
    ]);
    assert_eq!(
        found,
        ["a.rs -> a/child.rs: step", "a/child.rs -> other.rs: help", "other.rs -> a.rs: run"]
    );
}

#[test]
fn globs_that_import_each_other_are_resolved() {
    let found = steps(&[
        ("lib.rs", "mod a; mod b;"),
        ("a.rs", "pub use crate::b::*; pub struct A(B, Unknown);"),
        ("b.rs", "pub use crate::a::*; pub struct B(A);"),
    ]);
    assert_eq!(found, ["a.rs -> b.rs: B", "b.rs -> a.rs: A"]);
}

#[test]
fn a_missing_or_malformed_file_is_named() {
    let error = |files| check(files).expect_err("an invalid crate").to_string();
    assert_eq!(error(&[("lib.rs", "mod a;")]), "a/mod.rs");
    assert_eq!(error(&[("lib.rs", "mod a;"), ("a.rs", "fn")]), "a.rs");
}
