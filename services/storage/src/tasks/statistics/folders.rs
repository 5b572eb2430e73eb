//! Estimates the folders of a range from the sample of keys. No I/O.

use plinth_api::space::{FolderQuery, FolderUsage, RangeUsage};
use plinth_types::KeyRange;

use super::sample::Sample;

/// A folder needs this many sampled keys to be reported. Among a million tiny folders, some have a few by chance, and
/// would seem to be far larger than they are.
const MIN_SAMPLES: usize = 8;

pub(super) fn estimate(sample: &Sample, range: &KeyRange, query: &FolderQuery) -> RangeUsage {
    let entries = sample.entries(range);
    let entries: Vec<_> =
        entries.map(|(key, size, weight)| (query.folder_of(key), size, weight)).collect();

    let mut folders = Vec::new();
    for group in entries.chunk_by(|a, b| a.0 == b.0) {
        let Some(prefix) = group[0].0 else { continue };

        // A row that stands only for itself was not sampled by chance. A folder that crosses an end of the range has
        // further keys elsewhere.
        let is_significant = group.len() >= MIN_SAMPLES
            || group.iter().any(|(_, size, weight)| size == weight)
            || range.to.iter().chain([&range.from]).any(|end| end.0.starts_with(prefix));
        if is_significant {
            let bytes = group.iter().map(|(.., weight)| weight).sum();
            let keys: f64 =
                group.iter().map(|(_, size, weight)| *weight as f64 / *size as f64).sum();
            folders.push(FolderUsage {
                prefix: prefix.into(),
                bytes,
                keys: keys as u64,
                exact: false,
            });
        }
    }

    query.prune(&mut folders);
    let size = sample.size(range);
    RangeUsage { bytes: size.bytes, keys: size.keys, folders, loose_keys: Vec::new() }
}

#[cfg(test)]
mod tests {
    use plinth_store::Batch;
    use plinth_types::{Row, Tag, Value, Version};

    use super::*;
    use crate::format::tables::put_row;

    #[test]
    fn large_folders_stand_out_from_many_tiny_ones() {
        let (mut sample, mut batch) = (Sample::new(), Batch::new());
        let mut put = |key: &str, bytes: usize| {
            let row = Row::new(Value::from(vec![0; bytes - key.len()]), Some(Version(1)));
            put_row(&mut batch, Tag(1), key.into(), row);
        };
        for number in 0..50_000 {
            put(&format!("logs/{number}"), 100);
            put(&format!("user-{number}/name"), 100);
            put(&format!("flat-{number}"), 100);
        }
        put("photos/one", 2_000);
        sample.apply(&batch);

        let query = FolderQuery { prefix: "".into(), delimiter: "/".into(), limit: 20 };
        let usage = estimate(&sample, &KeyRange::user_keys(), &query);
        assert!(usage.bytes.abs_diff(15_000_000) < 500_000, "{usage:?}");
        let [logs, photos] = usage.folders.as_slice() else { panic!("{usage:?}") };
        assert!(logs.prefix == "logs/".into() && logs.keys.abs_diff(50_000) < 2_500, "{logs:?}");
        assert_eq!((photos.keys, photos.bytes), (1, 2_000));
    }
}
