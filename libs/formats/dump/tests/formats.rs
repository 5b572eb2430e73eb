//! Round trips of random records, and files as people and other programs save them.

#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};

use plinth_api::leases::Ttl;
use plinth_dump::{Compressor, Omissions, ReadError, Reader, Record, Writer};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

const ETCD: &str = r#"{"header":{"cluster_id":14841639068965178418,"revision":4},"kvs":[{"key":"YQ==","mod_revision":2,"value":"/wA="},{"key":"Yg==","lease":7587848875536301061}],"more":true,"count":9}
"#;
const CONSUL: &str = "[\n\t{\n\t\t\"key\": \"a/]\\\"}\",\n\t\t\"flags\": 42,\n\t\t\"value\": \"/wA=\"\n\t},\n\t{\n\t\t\"key\": \"b/\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"\"\n\t}\n]\n";

fn record(key: &str, value: &[u8]) -> Record {
    Record::new(key.into(), value.into())
}

/// Returns every record and error, up to the first error that is final.
fn results(file: impl std::io::Read) -> Vec<Result<Record, ReadError>> {
    let mut reader = match Reader::new(file, None) {
        Ok(reader) => reader,
        Err(error) => return vec![Err(error)],
    };
    let mut results = Vec::new();
    while !matches!(results.last(), Some(Err(ReadError::File { .. } | ReadError::Damaged { .. }))) {
        let Some(result) = reader.read().transpose() else { break };
        results.push(result);
    }
    results
}

fn read(file: impl AsRef<[u8]>) -> Vec<Record> {
    results(file.as_ref()).into_iter().map(Result::unwrap).collect()
}

fn is_truncated(file: &[u8]) -> bool {
    matches!(results(file).pop(), Some(Err(ReadError::File { reason, .. })) if reason.contains("truncated"))
}

fn write(records: &[Record], is_csv: bool) -> String {
    let mut writer =
        if is_csv { Writer::csv(Vec::new()).unwrap() } else { Writer::json_lines(Vec::new()) };
    records.iter().for_each(|record| writer.write(record).unwrap());
    String::from_utf8(writer.finish().unwrap()).unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut compressor = Compressor::gzip(&mut file);
    compressor.write_all(bytes).unwrap();
    compressor.finish().unwrap();
    file
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// Returns the text in the forms that editors, shells and archivers save it in.
fn saved_forms(text: &str) -> Vec<Vec<u8>> {
    let (marked, (head, tail)) =
        (format!("\u{feff}{text}"), text.as_bytes().split_at(text.len() / 2));
    vec![
        text.into(),
        text.trim_end_matches('\n').into(),
        text.replace('\n', "\r\n").into(),
        text.replace('\n', "\r").into(),
        format!("\n{}", text.replace('\n', "\n \n\n")).into(),
        format!("{marked}{}", "\n".repeat(3)).into(),
        utf16(&marked, u16::to_le_bytes),
        utf16(&marked, u16::to_be_bytes),
        gzip(&utf16(&marked, u16::to_le_bytes)),
        [gzip(head), gzip(tail)].concat(),
    ]
}

fn random_record(random: &mut ChaCha8Rng) -> Record {
    let words = "\"|,|;|\t|\n|\r| |\\|\\x00|\0|\x1a|\u{feff}|\u{85}|\u{2028}|ü|😀|key|value|YQ==|{\"b64\":\"YQ==\"}|[|#|=|-|1";
    let words: Vec<&str> = words.split('|').collect();
    let mut bytes = || -> Vec<u8> {
        let length = random.random_range(0..4);
        match random.random_ratio(1, 5) {
            true => (0..length * 3).map(|_| random.random()).collect(),
            false => (0..length).flat_map(|_| words.choose(random).unwrap().bytes()).collect(),
        }
    };
    let (key, value) = (bytes().into(), bytes().into());
    let ttl = Ttl::new(random.random_range(0..2 * Ttl::LONGEST));
    let lease = (ttl.is_some() && random.random()).then(|| format!("{:x}", random.random::<u64>()));
    Record { key, value, ttl, lease }
}

#[test]
fn random_records_survive_both_formats_however_the_file_is_saved() {
    for seed in 0..200 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let records: Vec<Record> = (0..seed % 20).map(|_| random_record(&mut random)).collect();
        for is_csv in [false, true] {
            for (form, file) in saved_forms(&write(&records, is_csv)).iter().enumerate() {
                // Without its last line break, a CSV export may look like one that was cut off.
                if (is_csv, form) == (true, 1) && is_truncated(file) {
                    continue;
                }
                assert_eq!(read(file), records, "seed {seed}, csv {is_csv}, form {form}");
            }
        }
    }
}

#[test]
fn the_largest_records_survive() {
    for byte in [b'"', b'\\', 0, 0xfe] {
        let record = Record::new(
            vec![byte; 10_000].into(),
            vec![byte; plinth_types::LARGE_VALUE_LIMIT].into(),
        );
        let records = [record.clone(), record];
        for is_csv in [false, true] {
            assert!(read(write(&records, is_csv)) == records, "{byte}, csv {is_csv}");
        }
    }
}

#[test]
fn exported_fields_are_written_and_then_ignored_by_a_reader() {
    let record = Record::new("a".into(), vec![0].into());
    let fields = serde_json::json!({"mod_version": "9", "create_version": "7", "change_count": 2});
    let fields = serde_json::from_value(fields).unwrap();
    let json = r#"{"key":"a","value":{"b64":"AA=="},"mod_version":"9","create_version":"7","change_count":2}"#;
    let csv =
        "key,value,ttl,lease,mod_version,create_version,change_count,base64\na,AA==,,,9,7,2,value";
    for (mut writer, expected) in [
        (Writer::json_lines(Vec::new()), json),
        (Writer::csv_with_fields(Vec::new()).unwrap(), csv),
    ] {
        writer.write_with_fields(&record, &fields).unwrap();
        let file = writer.finish().unwrap();
        assert_eq!(String::from_utf8_lossy(&file).trim_end(), expected);
        assert_eq!(read(file), std::slice::from_ref(&record));
        let cut = results(&expected.as_bytes()[..expected.len() - "value".len()]);
        assert!(matches!(cut[..], [Err(_)]), "{cut:?}");
    }
}

#[test]
fn the_written_formats_are_stable() {
    let leased = Record { ttl: Ttl::new(30), lease: Some("f0".into()), ..record("b", b"\0\x01") };
    let records = [record("a", b"x,\"y\""), leased];
    assert_eq!(
        write(&records, false),
        r#"{"key":"a","value":"x,\"y\""}
{"key":"b","value":{"b64":"AAE="},"ttl":"30s","lease":"f0"}
"#
    );
    let csv = "key,value,ttl,lease,base64\na,\"x,\"\"y\"\"\",,,\nb,AAE=,30s,f0,value\n";
    assert_eq!(write(&records, true), csv);
    assert_eq!(read(csv), records);
}

#[test]
fn tables_from_spreadsheets_and_editors_are_read() {
    let expected = [record("a", b"1,5;\"\n"), Record { ttl: Ttl::new(60), ..record("b", b" 2") }];
    for file in [
        "key,value,ttl\na,\"1,5;\"\"\n\"\nb, 2,1m",
        "key,value,ttl\na,\"1,5;\"\"\n\",\nb, 2,60.0",
        concat!(
            r#"{"key":"a","value":"1,5;\"\n"}"#,
            "\n",
            r#"{"key":"b","value":" 2","ttl":60.0}"#
        ),
        "sep=;\r\nKey;Value;TTL;;\r\n;;;;\r\na;\"1,5;\"\"\n\";;;\r\nb; 2;60;;\r\n",
        "Settings\t\t\n\n\"ttl\"\t\"value\"\t\"key\"\n\t\"1,5;\"\"\n\"\ta\n60s\t 2\tb\n",
    ] {
        assert_eq!(read(file), expected, "{file:?}");
    }
}

#[test]
fn exports_of_etcd_and_consul_are_read() {
    let leased = Record { lease: Some("7587848875536301061".into()), ..record("b", b"") };
    let etcd = [record("a", b"\xff\0"), leased];
    let consul = [record("a/]\"}", b"\xff\0"), record("b/", b"")];
    let pretty = ETCD.replace(',', " ,\n ").replace('{', "{\n").replace('}', "\n}");
    for (text, expected) in [(ETCD, &etcd), (&pretty, &etcd), (CONSUL, &consul)] {
        saved_forms(text).iter().for_each(|file| assert_eq!(read(file), expected));
        assert_eq!(read(text.repeat(2)).len(), 4);
    }
    assert_eq!([read(r#"{"header":{"revision":1}}"#), read("[]")], [[], []]);
    for (text, consul_flags, etcd_has_more) in [(ETCD, 0, true), (CONSUL, 1, false)] {
        let mut reader = Reader::new(text.as_bytes(), None).unwrap();
        while reader.read().unwrap().is_some() {}
        assert_eq!(reader.omissions(), Omissions { consul_flags, etcd_has_more });
    }
}

#[test]
fn a_file_for_consul_without_flags_is_read_once_its_format_is_named() {
    let file = br#"[{"key": "greeting", "value": "aGVsbG8="}]"#.as_slice();
    let refusal = results(file).remove(0).unwrap_err().to_string();
    assert!(refusal.contains("--format consul"), "{refusal}");

    let mut reader = Reader::new(file, Some(plinth_dump::Format::Consul)).unwrap();
    assert_eq!(reader.read(), Ok(Some(record("greeting", b"hello"))));
}

#[test]
fn an_export_of_etcd_is_complete_if_its_pages_continue_each_other() {
    let first = r#"{"kvs":[{"key":"YQ=="}],"more":true,"count":2}"#;
    let last = r#"{"kvs":[{"key":"Yg=="}],"count":1}"#;
    let both = format!("{first}{last}");
    let filtered = r#"{"kvs":[{"key":"Yw=="}],"count":7}"#;
    let unrelated = format!("{first}{filtered}");
    for (text, has_more) in [
        (first, true),
        (&both, false),
        (&unrelated, true),
        (filtered, false),
        (r#"{"count":"5"}"#, true),
    ] {
        let mut reader = Reader::new(text.as_bytes(), None).unwrap();
        while reader.read().unwrap().is_some() {}
        assert_eq!(reader.omissions().etcd_has_more, has_more, "{text}");
    }
}

#[test]
fn a_bad_record_has_its_line_and_reading_continues() {
    let json = |bad: &str| format!("\r\n{bad}\r\n{{\"key\":\"z\",\"value\":\"\"}}").into_bytes();
    let csv = |bad: &[u8]| [b"key,value,ttl,base64\r\n", bad, b"\r\nz,"].concat();
    let consul = |bad: &str| format!("[\n{bad},{{\"key\":\"z\",\"flags\":0}}]").into_bytes();
    for (file, words) in [
        (json(r#"{"key":"a"}"#), "missing field `value`"),
        (json(r#"{"key":"a","value":"","tll":"1s"}"#), "unknown field `tll`"),
        (json(r#"{"key":"a","value":5}"#), "expected text"),
        (json(r#"{"key":"a","value":"","ttl":1.50}"#), "invalid ttl"),
        (json(r#"{"key":"a","value":"","ttl":0}"#), "invalid ttl"),
        (json(r#"{"key":"a","value":"","lease":"x"}"#), "no ttl"),
        (json(r#"{"key":"a","#), "invalid JSON"),
        (json(&"{".repeat(11 << 20)), "longer than"),
        (csv(b"a"), "no value"),
        (csv(b"Key,Value,TTL,base64"), "repeats the header"),
        (b"key,value\nkey,value\nz,".to_vec(), "repeats the header"),
        (b"key,value\nvalue,key\nz,".to_vec(), "repeats the header"),
        (csv(b"key,value"), "repeats the header"),
        (csv(b"\xef\xbb\xbfa,b"), "byte-order mark"),
        (csv(b"\x1a"), "Ctrl-Z"),
        ([b"\xef\xbb\xbf".to_vec(), csv(b"a,gr\xfcn")].concat(), "not UTF-8"),
        (csv(b"a,1,,,2"), "field 5"),
        (csv(b"a,\"x\ny\"z"), "closing quote"),
        (csv(b"a,!,,value"), "not base64"),
        (csv(b"a,b,,yes"), "base64 is"),
        (csv(b"a,gr\xfcn"), "not UTF-8"),
        (consul(r#"{"key":"a","value":"text"}"#), "no `flags`"),
        (consul(&format!("\"{}\"", "x".repeat(11 << 20))), "longer than"),
    ] {
        let results = results(file.as_slice());
        let [Err(ReadError::Record { line: 2, reason }), Ok(last)] = &results[..] else {
            panic!("{words}: {results:?}");
        };
        assert!(reason.contains(words) && *last == record("z", b""), "{words}: {reason}");
    }
}

#[test]
fn the_seam_of_joined_json_files_is_named() {
    for (seam, words) in [("\u{feff}{}", "byte-order mark"), ("\x1a", "Ctrl-Z")] {
        let good = r#"{"key":"a","value":""}"#;
        let results = results(format!("{good}\n{seam}\n{good}").as_bytes());
        let [Ok(_), Err(ReadError::Record { line: 2, reason }), Ok(_)] = &results[..] else {
            panic!("{words}: {results:?}");
        };
        assert!(reason.contains(words), "{reason}");
    }
}

#[test]
fn a_form_that_would_have_to_be_guessed_is_refused_with_its_cause() {
    let table = "key,value\na,b\n";
    let utf32: Vec<u8> =
        format!("\u{feff}{table}").chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
    for (file, words) in [
        (utf16(table, u16::to_le_bytes), "UTF-16 without a byte-order mark"),
        (gzip(&utf16(table, u16::to_be_bytes)), "UTF-16 without a byte-order mark"),
        (utf32, "UTF-32"),
        (b"PK\x03\x04".to_vec(), "zip archive"),
        (b"key, value\na, b\n".to_vec(), "a space beside ','"),
        (b"key ,value\na ,b\n".to_vec(), "a space beside ','"),
        (b"key; value;\na; b;\n".to_vec(), "a space beside ';'"),
    ] {
        let results = results(file.as_slice());
        let [Err(error)] = &results[..] else { panic!("{words}: {results:?}") };
        assert!(error.to_string().contains(words), "{words}: {error}");
    }
}

#[test]
fn invalid_utf16_is_an_error_of_its_record() {
    for (before, after) in [
        ("key,value\na,\"", "\nb\"\nz,\n"),
        ("\n{\"key\":\"a\",\"value\":\"", "\"}\n{\"key\":\"z\",\"value\":\"\"}"),
        ("[\n{\"flags\":0,\"key\":\"", "\"},{\"key\":\"z\",\"flags\":0}]"),
    ] {
        let start = utf16(&format!("\u{feff}{before}"), u16::to_le_bytes);
        let lone_surrogate = vec![0x00, 0xd8];
        let file = [start, lone_surrogate, utf16(after, u16::to_le_bytes)].concat();

        let results = results(file.as_slice());
        let [Err(ReadError::Record { line: 2, reason }), Ok(last)] = &results[..] else {
            panic!("{before}: {results:?}");
        };
        assert!(reason.contains("invalid UTF-16") && *last == record("z", b""), "{reason}");
    }
    assert_eq!(read("key,value\na,\u{fffd}\0\n"), [record("a", "\u{fffd}\0".as_bytes())]);
}

#[test]
fn a_truncated_or_unknown_file_is_an_error() {
    let is_refused = |file: &[u8]| matches!(results(file).pop(), Some(Err(_)));
    let compressed = gzip(b"key,value\na,b\n");
    for file in [ETCD.trim().as_bytes(), CONSUL.trim().as_bytes(), &compressed] {
        (1..file.len()).for_each(|end| assert!(is_refused(&file[..end]), "{:?}", &file[..end]));
    }
    for file in ["a,b\n", "key,value,notes\n", "key,value,key\n", "key,value\na,\"b\nc,d\n"] {
        assert!(is_refused(file.as_bytes()), "{file}");
    }
}

#[test]
fn a_quote_that_is_never_closed_does_not_buffer_the_whole_file() {
    let endless = b"key,value\na,\"".chain(std::io::repeat(b'\n'));
    assert!(matches!(results(endless)[..], [Err(ReadError::File { line: 2, .. })]));
}

#[test]
fn a_wrong_gzip_checksum_puts_earlier_records_in_doubt() {
    let mut file = gzip(("key,value\n".to_owned() + &"a,b\n".repeat(50_000)).as_bytes());
    let checksum = file.len() - 8;
    file[checksum] ^= 1;
    assert!(matches!(results(&file[..]).pop(), Some(Err(ReadError::Damaged { .. }))));
}

#[test]
fn csv_has_no_field_that_a_spreadsheet_computes() {
    for text in ["=1+1", "+4930123456", "-1+2", "-", "@SUM(1,2)", " =1", "a;=1", "a;\"=1", "＝1"] {
        let records = [record(text, text.as_bytes())];
        let file = write(&records, true);
        assert!(file.ends_with(",key value\n"), "{file}");
        assert_eq!(read(file), records);
    }
    for text in ["-5", "-0.25", "a=b", "a;b-c", "ada@example.com"] {
        assert!(write(&[record("k", text.as_bytes())], true).ends_with(&format!("k,{text},,,\n")));
    }
    // As earlier releases wrote it.
    assert_eq!(read("key,value,ttl,lease,base64\n@a,=1+1,,,\n"), [record("@a", b"=1+1")]);
}

#[test]
fn an_export_that_is_cut_inside_a_record_never_yields_another_record() {
    for seed in 0..300 {
        let record = random_record(&mut ChaCha8Rng::seed_from_u64(seed));
        for is_csv in [false, true] {
            let file = write(std::slice::from_ref(&record), is_csv);
            // A key's leading spaces alone are a blank line, as if the cut were before the record.
            let row = file[write(&[], is_csv).len()..].trim_start_matches(' ');
            for end in file.len() - row.len() + 1..file.len() {
                let results = results(&file.as_bytes()[..end]);
                let is_right = |result: &Result<_, _>| result.iter().all(|it| *it == record);
                assert!(!results.is_empty() && results.iter().all(is_right), "{end} of {file}");
            }
        }
    }
    assert_eq!(read("key,value,ttl,lease,base64\na,b\nc,red,,,").len(), 2);
}

#[test]
fn an_overlong_record_is_refused_at_the_limit() {
    for start in [r#"{"key":"a","value":""#, "key,value\na,", r#"[{"key":""#] {
        let mut rest = std::io::repeat(b'x').take(11 << 20);
        let error = Reader::new(start.as_bytes().chain(&mut rest), None).unwrap().read();
        assert!(matches!(error, Err(ReadError::Record { .. })) && rest.limit() > 0, "{error:?}");
    }
    let endless = results(b"key,value\na,".chain(std::io::repeat(b'x')));
    assert!(matches!(endless[..], [Err(ReadError::Record { .. }), Err(ReadError::File { .. })]));
}
