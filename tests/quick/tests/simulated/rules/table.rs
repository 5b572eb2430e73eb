//! Parses `table.txt`.

use std::collections::BTreeMap;

const TABLE: &str = include_str!("table.txt");
/// The words that may precede a request. The table describes them.
const MODIFIERS: [&str; 5] = ["stream", "once", "root", "again", "led"];

/// One operation.
#[derive(Default)]
pub(super) struct Row {
    /// The row's line in the file.
    pub(super) line: usize,
    /// The expected result in each column.
    pub(super) results: BTreeMap<&'static str, &'static str>,
    pub(super) modifiers: Vec<&'static str>,
    /// The method, the path and the body, with variables.
    pub(super) request: String,
}

impl Row {
    pub(super) fn has(&self, modifier: &str) -> bool {
        self.modifiers.contains(&modifier)
    }
}

pub(super) fn rows() -> Vec<Row> {
    let numbered = TABLE.lines().zip(1..);
    let mut lines = numbered.filter(|(text, _)| !text.is_empty() && !text.starts_with('#'));
    let (heading, _) = lines.next().expect("a heading");
    let columns = Vec::from_iter(heading.split_whitespace().take_while(|name| *name != "request"));

    let parse = |(text, line): (&'static str, usize)| {
        let mut words = text.split_whitespace().peekable();
        let results = columns.iter().copied().zip(words.by_ref()).collect();
        let modifiers = std::iter::from_fn(|| words.next_if(|word| MODIFIERS.contains(word)));
        let modifiers = modifiers.collect();
        Row { line, results, modifiers, request: Vec::from_iter(words).join(" ") }
    };
    lines.map(parse).collect()
}
