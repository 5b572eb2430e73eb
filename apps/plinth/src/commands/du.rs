//! `plinth du`.

use std::ffi::OsString;

use clap::{Args, value_parser};
use plinth_api::space::{SPACE_PATH, SpaceUsage, UnmeasuredRange};
use plinth_api::tuples::{Element, TupleKey};
use plinth_types::Key;
use serde_json::json;

use crate::flags::KeyArgs;
use crate::flags::keys::non_empty;
use crate::output::cells::{key, text};
use crate::output::escapes::escape;
use crate::output::{listing, say, size};
use crate::shared::reports::Query;
use crate::shared::stop::{Stop, require_complete};

/// The flags of `plinth du`.
#[derive(Args, Clone, Debug)]
pub struct DuArgs {
    /// Which cluster to ask, and how to parse the prefix
    #[command(flatten)]
    pub common: KeyArgs,
    /// Measure only the keys with this prefix, such as orders/
    #[arg(value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// The text that ends a folder's name
    #[arg(long, value_name = "TEXT", default_value = "/")]
    pub delimiter: OsString,
    /// Maximum number of folders
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

/// A key of this size gets its own row, although it is in no folder.
const LARGE_KEY_BYTES: u64 = 100_000;

/// Prints the size of a prefix and of its largest folders.
pub(crate) fn du(args: &DuArgs) -> Result<(), Stop> {
    let query = Query::new(SPACE_PATH)
        .with_key("prefix", Some(args.prefix.as_deref().unwrap_or_default()), &args.common)?
        .with_key("delimiter", Some(&args.delimiter), &args.common)?
        .with("limit", Some(args.limit))
        .with("tuples", Some(true));
    let ask = &args.common.ask;

    let usage: SpaceUsage = query.fetch(ask)?;
    say(&if ask.json { json!(usage).to_string() } else { describe(&usage) });

    require_complete(usage.unmeasured.iter().map(|UnmeasuredRange { range, reason }| {
        let (from, reason) = (key(&range.from), text(reason));
        let to =
            range.to.as_ref().map_or_else(|| "the end".to_owned(), |to| format!("'{}'", key(to)));
        format!("the keys from '{from}' to {to} are not counted: {reason}")
    }))
}

fn describe(usage: &SpaceUsage) -> String {
    let is_exact = usage.exact && usage.unmeasured.is_empty();
    if is_exact && usage.keys == 0 {
        return match key(&usage.prefix).as_str() {
            "" => "the cluster has no keys".to_owned(),
            prefix => format!("no key begins with {prefix}"),
        };
    }

    let row = |bytes: u64, keys: u64, is_exact: bool, name: String| {
        let mark = if is_exact { "" } else { "~" };
        let share = (100.0 * bytes as f64 / usage.bytes.max(1) as f64).min(100.0);
        [format!("{mark}{}", size(bytes)), format!("{share:.0}%"), format!("{mark}{keys}"), name]
    };
    let folders = || usage.folders.iter();
    let mut rows: Vec<_> =
        folders().map(|it| row(it.bytes, it.keys, it.exact, folder(&it.prefix))).collect();

    let large_keys = || usage.largest_keys.iter().filter(|it| it.bytes >= LARGE_KEY_BYTES);
    rows.extend(large_keys().map(|it| row(it.bytes, 1, true, key(&it.key))));

    // Estimates of the folders can add up to more than that of the total.
    let listed_bytes = folders().map(|it| it.bytes).chain(large_keys().map(|it| it.bytes));
    let listed_keys = folders().map(|it| it.keys).chain(large_keys().map(|_| 1));
    let other_bytes = usage.bytes.saturating_sub(listed_bytes.sum());
    let other_keys = usage.keys.saturating_sub(listed_keys.sum());
    if other_bytes > 0 && !rows.is_empty() {
        rows.push(row(other_bytes, other_keys, is_exact, "(other)".to_owned()));
    }
    rows.push(row(usage.bytes, usage.keys, is_exact, "(total)".to_owned()));
    listing(["SIZE", "SHARE", "KEYS", "FOLDER"], rows)
}

/// Formats a folder as `--escaped` reads it. The beginning of a tuple is followed by its elements, as in `("job", 7, …)`.
fn folder(prefix: &Key) -> String {
    let Some(tuple) = TupleKey::of(prefix.as_bytes()) else { return key(prefix) };
    let elements = tuple.elements().map(|element| match Element::decode(element) {
        Element::String(string) => format!("\"{}\", ", escape(string)),
        Element::Integer(number) => format!("{number}, "),
        Element::Other(encoded) => format!("{}, ", escape(encoded)),
    });
    format!("{} ({}…)", key(prefix), String::from_iter(elements))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_key_in_no_folder_has_its_own_row() {
        let keys = json!([{"key": "dump", "bytes": 1_400_000}, {"key": "small", "bytes": 10}]);
        let usage = json!({"prefix": "", "bytes": 1_400_010, "keys": 2, "exact": true, "folders": [], "largest_keys": keys, "unmeasured": []});

        let table = describe(&serde_json::from_value(usage).unwrap());
        let names = table.lines().skip(1).filter_map(|line| line.split_whitespace().last());
        assert_eq!(Vec::from_iter(names), ["dump", "(other)", "(total)"]);
    }

    #[test]
    fn a_folder_of_tuples_is_named_by_its_elements() {
        let prefix = Key::from_static(b"\x02job\x00\x15\x07");
        assert_eq!(folder(&prefix), r#"\x02job\x00\x15\x07 ("job", 7, …)"#);
    }

    #[test]
    fn estimates_are_marked_and_the_remainder_has_a_row() {
        let folder = json!({"prefix": "a/", "bytes": 3_000, "keys": 30, "exact": true});
        let usage = json!({"prefix": "", "bytes": 4_000, "keys": 50, "exact": false, "folders": [folder], "unmeasured": []});

        let table = describe(&serde_json::from_value(usage).unwrap());
        let rows: Vec<_> = table
            .lines()
            .skip(1)
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
            .collect();
        assert_eq!(
            rows,
            ["3.0 kB 75% 30 a/", "~1.0 kB 25% ~20 (other)", "~4.0 kB 100% ~50 (total)"]
        );
    }
}
