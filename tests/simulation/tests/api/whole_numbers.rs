//! Integers that a client writes as floats.

use crate::harness::simulate;

#[test]
fn a_whole_number_means_exactly_its_integer() {
    let result = simulate(1, None, async |bed| {
        let client = &bed.anonymous;
        let add = async |key: &str, operand: &str| {
            let body = format!(r#"{{"op": "add", "operand": {operand}}}"#);
            client.send(&format!("POST /v1/keys/{key}/atomic {body}")).await.status
        };
        for (float, integer) in [("1.5e3", "1500"), ("9007199254740993.0", "9007199254740993")] {
            assert_eq!((add("n/float", float).await, add("n/integer", integer).await), (200, 200));
        }
        assert_eq!(add("n/float", "0.5").await, 400);

        let page = client.send("GET /v1/keys?prefix=n/").await.json();
        assert!(!page["items"][0]["value"].is_null(), "{page}");
        assert_eq!(page["items"][0]["value"], page["items"][1]["value"]);
        Ok(())
    });
    result.expect("the test's own checks");
}
