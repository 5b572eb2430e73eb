//! One contract for all buckets, and S3's peculiarities against a scripted server.

mod clouds;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use super::*;

/// In ascending order: `-` and `.` sort before `/`, and `0` after it.
const NAMES: [&str; 7] = ["a-b/1", "a.b", "a/log/1", "a/log/2", "a/page/1/x", "a0/1", "probe"];
const FOREIGN: [&str; 4] = ["a/log/1#1", "a/.hidden/1", "lost+found/1", "a/notes (1).txt"];
const MODIFIED: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
const S3_KEY: &str = "aws_access_key_id = id\naws_secret_access_key = secret";

async fn names(
    bucket: &dyn Bucket,
    folder: &str,
    after: Option<&str>,
    limit: usize,
) -> Vec<String> {
    let listed = bucket.list_after(folder.into(), after.map(Into::into), limit).await.unwrap();
    listed.into_iter().map(|(name, _)| name).collect()
}

async fn check_contract(bucket: &dyn Bucket) {
    for name in NAMES.into_iter().rev() {
        assert!(bucket.create(name.into(), name.into()).await.unwrap());
        assert!(!bucket.create(name.into(), "other".into()).await.unwrap());
    }
    assert_eq!(
        bucket.list_after(String::new(), None, 100).await.unwrap(),
        NAMES.map(|it| (it.to_owned(), it.len() as u64))
    );
    for folder in ["", "a/", "a/log/", "absent/", "probe/"] {
        for after in NAMES.into_iter().chain(["a", "a/", "a/m", "z"]).map(Some).chain([None]) {
            for limit in [0, 1, 2, 100] {
                let expected = (NAMES.into_iter())
                    .filter(|name| name.starts_with(folder) && Some(*name) > after);
                let expected: Vec<&str> = expected.take(limit).collect();
                assert_eq!(
                    names(bucket, folder, after, limit).await,
                    expected,
                    "{folder} {after:?}"
                );
            }
        }
    }
    assert_eq!(bucket.folders(String::new()).await.unwrap(), ["a", "a-b", "a0"]);
    assert_eq!(bucket.folders("a/".into()).await.unwrap(), ["log", "page"]);
}

#[tokio::test]
async fn a_memory_bucket_lists_in_order_without_foreign_names() {
    let bucket = MemoryBucket::default();
    bucket.objects().extend(FOREIGN.map(|name| (name.to_owned(), Bytes::new())));
    check_contract(&bucket).await;
}

#[tokio::test]
async fn a_directory_lists_in_order_without_foreign_names() {
    let root = tempfile::tempdir().unwrap();
    for path in FOREIGN.map(|name| root.path().join(name)) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "").unwrap();
    }
    std::os::unix::fs::symlink("nowhere", root.path().join("dangling")).unwrap();
    let location =
        Location { url: format!("file://{}", root.path().display()), ..Location::default() };
    let (bucket, _) = RealDestinations.open(&location, false).unwrap();
    check_contract(&*bucket).await;

    root.close().unwrap();
    assert!(
        bucket.list_after(String::new(), None, 100).await.is_err(),
        "a directory that has gone is not empty"
    );
}

#[tokio::test]
async fn a_conflict_is_never_taken_for_an_existing_object() {
    let bucket = MemoryBucket::default();
    bucket.conflict(2);
    assert!(bucket.create("a".into(), "1".into()).await.unwrap());
    bucket.conflict(u32::MAX);
    assert!(matches!(bucket.create("b".into(), "2".into()).await, Err(Error::Unavailable(_))));
    assert_eq!(names(&bucket, "", None, 9).await, ["a"]);
}

/// Starts a server on loopback, and returns its port. `respond` gets the head and the body of each request.
fn serve(mut respond: impl FnMut(String, String) -> (u16, String) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).unwrap() > 0 {}
            let length =
                head.lines().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body).unwrap();

            let (status, body) = respond(head, String::from_utf8(body).unwrap());
            let is_batch = body.starts_with("--batch");
            let kind = if is_batch { "multipart/mixed; boundary=batch" } else { "application/xml" };
            let response = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\nlast-modified: {MODIFIED}\r\n\
                 content-type: {kind}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    port
}

/// Opens a bucket at an endpoint, with a credentials file that has this content.
fn open(url: &str, endpoint: &str, credentials: &str) -> Result<Arc<dyn Bucket>, Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), credentials).unwrap();
    let location = Location {
        url: url.to_owned(),
        endpoint: Some(endpoint.to_owned()),
        credentials_file: Some(file.path().display().to_string()),
        ..Location::default()
    };
    RealDestinations.open(&location, false).map(|(bucket, _)| bucket)
}

/// Returns `s3://bucket/pr&d` at a server that gives these responses in turn, and the heads of its requests.
fn scripted(host: &str, responses: Vec<(u16, String)>) -> (Arc<dyn Bucket>, Receiver<String>) {
    let (heads, requests) = channel();
    let mut responses = responses.into_iter();
    let port = serve(move |head, _| {
        let _ = heads.send(head);
        responses.next().unwrap()
    });
    (open("s3://bucket/pr&d", &format!("http://{host}:{port}"), S3_KEY).unwrap(), requests)
}

fn refusal(status: u16, code: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code><Message>No.</Message></Error>"))
}

fn page(names: &[&str], rest: &str) -> (u16, String) {
    let entry = |name: &&str| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>pr&amp;d/{name}</Key><Size>1</Size>{time}</Contents>")
    };
    let entries: String = names.iter().map(entry).collect();
    (200, format!("<ListBucketResult><Prefix>pr&amp;d/</Prefix>{entries}{rest}</ListBucketResult>"))
}

#[tokio::test]
async fn s3_uploads_have_a_checksum_and_are_repeated_after_409() {
    let conflict = refusal(409, "ConditionalRequestConflict");
    let responses =
        vec![conflict.clone(), (200, String::new()), conflict, refusal(412, "PreconditionFailed")];
    let (bucket, requests) = scripted("127.0.0.1", responses);
    assert!(bucket.create("a".into(), "1".into()).await.unwrap());
    assert!(!bucket.create("a".into(), "2".into()).await.unwrap());
    let heads: Vec<String> = requests.try_iter().collect();
    assert_eq!(heads.len(), 4);
    assert!(heads.iter().all(|head| head.contains("\nx-amz-checksum-sha256: ")), "{heads:?}");
}

#[tokio::test]
async fn s3_listings_pass_over_foreign_names() {
    let more = "<NextContinuationToken>next</NextContinuationToken>";
    let foreign = ["", "/notes.txt", "../a", "b/", "c&#x1;", " d", "e//f"];
    let folders = ["a/", "/", "../"]
        .map(|name| format!("<CommonPrefixes><Prefix>pr&amp;d/{name}</Prefix></CommonPrefixes>"));
    let responses = vec![
        page(&foreign, more),
        page(&["a", "z", "x", "y"], more),
        page(&["b/1", "c"], &folders.concat()),
    ];
    let (bucket, requests) = scripted("127.0.0.1", responses);
    assert_eq!(names(&*bucket, "", Some("a"), 2).await, ["x", "y"]);
    let first = requests.recv().unwrap();
    assert!(first.contains("start-after=pr%26d%2Fa") && first.contains("max-keys=2"), "{first}");
    assert!(requests.recv().unwrap().contains("continuation-token=next"));
    assert_eq!(bucket.folders(String::new()).await.unwrap(), ["a", "b"]);
}

#[tokio::test]
async fn an_endpoint_can_have_the_bucket_in_its_host_name() {
    let (bucket, requests) = scripted("{bucket}.localhost", vec![(200, String::new())]);
    bucket.create("a".into(), "1".into()).await.unwrap();
    let head = requests.recv().unwrap();
    assert!(
        head.starts_with("PUT /pr%26d/a ") && head.contains("host: bucket.localhost:"),
        "{head}"
    );
}

#[tokio::test]
async fn a_listing_tells_a_missing_object_from_a_forbidden_one() {
    let denied = || refusal(403, "AccessDenied");
    let get = async |responses| scripted("127.0.0.1", responses).0.get("a/1".into()).await;

    assert_eq!(get(vec![denied(), page(&["a/10"], "")]).await.unwrap(), None);
    let created = vec![denied(), page(&["a/1"], ""), (200, "new".to_owned())];
    assert_eq!(get(created).await.unwrap(), Some(Bytes::from("new")));
    for forbidden in [vec![denied(), page(&["a/1"], ""), denied()], vec![denied(), denied()]] {
        assert!(get(forbidden).await.unwrap_err().needs_operator());
    }
}

#[tokio::test]
async fn s3_refuses_deletions_inside_a_successful_response() {
    for (code, needs_operator) in [("AccessDenied", true), ("InternalError", false)] {
        let refused =
            format!("<Key>pr&amp;d/b</Key><Code>{code}</Code><Message>User: no</Message>");
        let result = format!(
            "<DeleteResult><Deleted><Key>pr&amp;d/a</Key></Deleted><Error>{refused}</Error></DeleteResult>"
        );
        let (bucket, _requests) = scripted("127.0.0.1", vec![(200, result)]);

        let error = bucket.delete(vec!["a".into(), "b".into()]).await.unwrap_err();
        assert_eq!(error.needs_operator(), needs_operator, "{error}");
        assert!(error.to_string().contains(&format!("{code}: User: no")), "{error}");
    }
}

#[tokio::test]
async fn s3_refusals_name_their_remedy() {
    for (response, remedy) in [
        (refusal(403, "SecondLevelDomainForbidden"), "https://{bucket}."),
        (refusal(404, "NoSuchKey"), "write {bucket}"),
        (refusal(301, "PermanentRedirect"), "--region"),
    ] {
        let error = scripted("127.0.0.1", vec![response])
            .0
            .list_after(String::new(), None, 100)
            .await
            .unwrap_err();
        assert!(error.needs_operator() && error.to_string().contains(remedy), "{error}");
    }
}
