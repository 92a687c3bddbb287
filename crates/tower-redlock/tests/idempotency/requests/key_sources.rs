//! Keys that are not in the `Idempotency-Key` header, such as those of webhooks.

use axum::body::{Body, Bytes};
use futures_util::stream;
use http::request::Parts;
use http::{HeaderName, Request, StatusCode};

use crate::support::{problem, text};
use crate::{Store, Work, is_replayed, keyed, once, send};

#[tokio::test]
async fn a_key_may_be_in_a_header_with_another_name() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).key_header(HeaderName::from_static("webhook-id")));
    let event = |id: &str| Request::post("/").header("webhook-id", id);

    assert!(!is_replayed(&send(&app, event("msg_1"), "").await));
    assert!(is_replayed(&send(&app, event("\"msg_1\""), "").await));
    assert!(!is_replayed(&send(&app, event("msg_2"), "").await));

    let needs_quotes = "`webhook-id` must be 1 to 255 visible ASCII characters; if it has a space, a \
                        comma, a double quote or a backslash, put it in double quotes, and escape \
                        the last two with a backslash";
    for (request, detail) in [
        (keyed("k"), "`webhook-id` is missing; this request requires a unique key there"),
        (event("a b"), needs_quotes),
        (event("a,b"), needs_quotes),
        (event("a").header("webhook-id", "b"), "the header `webhook-id` was sent more than once"),
    ] {
        let refused = send(&app, request, "").await;
        assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
        assert_eq!(problem(refused).await["detail"], detail);
    }

    assert_eq!(work.times(), 2);
}

#[tokio::test]
async fn a_key_may_be_a_field_of_the_json_body() {
    for (field, first, other) in [
        ("id", r#"{"id": "evt_1", "a": 1}"#, r#"{"id": "evt_2"}"#),
        (
            "/event/id",
            r#"{"event": {"id": 18446744073709551614}}"#,
            r#"{"event": {"id": 18446744073709551615}}"#,
        ),
        ("a/b~", r#"{"a/b~": "1"}"#, r#"{"a/b~": "2"}"#),
    ] {
        let work = Work::ungated();
        let app = work.app(once(&Store::default()).key_field(field));

        for (body, replayed) in [(first, false), (first, true), (other, false)] {
            let answer = send(&app, Request::post("/"), body).await;
            assert_eq!(answer.status(), StatusCode::CREATED);
            assert_eq!(is_replayed(&answer), replayed);
        }

        let optional = work.app(once(&Store::default()).key_field(field).optional());
        for (body, fault) in [
            ("", "is missing"),
            ("{", "can't be read"),
            ("[]", "is missing"),
            (r#"{"id": null, "event": {"id": null}, "a/b~": null}"#, "is missing"),
            (
                r#"{"id": 4711.0, "event": {"id": 1e30}, "a/b~": {}}"#,
                "must be a string or an integer",
            ),
        ] {
            let refused = send(&app, Request::post("/"), body).await;
            assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
            let detail = problem(refused).await["detail"].to_string();
            assert!(detail.contains(&format!("the field `{field}` of the JSON body {fault}")));
            if fault != "is missing" {
                let refused = send(&optional, Request::post("/"), body).await;
                assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
            }
        }

        assert_eq!(work.times(), 2);
    }
}

#[tokio::test]
async fn a_key_may_come_from_a_function_whose_place_the_errors_name() {
    let work = Work::ungated();
    let id = |parts: &Parts, body: &Bytes| {
        let query = parts.uri.query()?;
        Some(format!("{query}{}", String::from_utf8_lossy(body)))
    };
    let app = work.app(once(&Store::default()).key_from("the event number", id).min_key_len(3));

    let missing = problem(send(&app, Request::post("/"), "").await).await;
    assert!(missing["detail"].as_str().unwrap().starts_with("the event number is missing"));

    let short = problem(send(&app, Request::post("/?1"), "ü").await).await;
    assert_eq!(short["detail"], "the event number has 2 characters; send 3 or more");

    let long = problem(send(&app, Request::post("/?1"), "ü".repeat(255)).await).await;
    assert_eq!(long["detail"], "the event number must have 1 to 255 characters");
    assert_eq!(work.times(), 0);

    for replayed in [false, true] {
        let answer = send(&app, Request::post("/?1"), "ü".repeat(254)).await;
        assert_eq!(answer.status(), StatusCode::CREATED);
        assert_eq!(is_replayed(&answer), replayed);
    }
}

#[tokio::test]
async fn the_body_of_a_request_without_a_key_in_it_reaches_the_handler() {
    let app = axum::Router::new()
        .route("/", axum::routing::any(async |body: String| body))
        .layer(once(&Store::default()).key_field("id").optional());
    let frames = stream::iter(["{\"a\":", "1}"].map(Ok::<_, std::io::Error>));

    let answer = send(&app, Request::post("/"), Body::from_stream(frames)).await;
    assert!(!answer.headers().contains_key("idempotency-expires-in"));
    assert_eq!(text(answer).await, "{\"a\":1}");

    let unrecorded = send(&app, Request::put("/"), "{\"id\":1}").await;
    assert_eq!(text(unrecorded).await, "{\"id\":1}");
}

#[tokio::test]
async fn a_compressed_body_is_refused_if_the_key_is_in_it() {
    for is_optional in [false, true] {
        let layer = once(&Store::default()).key_field("id");
        let layer = if is_optional { layer.optional() } else { layer };
        let request = Request::post("/").header("content-encoding", "gzip");
        let refused = send(&Work::ungated().app(layer), request, vec![0x1f, 0x8b, 8]).await;
        assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
        assert!(text(refused).await.contains("the body is compressed"));
    }
}

#[tokio::test]
async fn the_key_is_found_whatever_the_other_fields_have() {
    let deep = format!(r#"{{"a":{}{},"id":"e1"}}"#, "[".repeat(100_000), "]".repeat(100_000));
    for (field, body) in [
        ("id", &br#"{"id":"e1","note":"hi \ud83d"}"#[..]),
        ("id", br#"{"\ud83d":1,"id":"e1"}"#),
        ("id", br#"{"amount":1e999,"id":"e1"}"#),
        ("id", b"{\"name\":\"gr\xfcn\",\"id\":\"e1\"}"),
        ("id", deep.as_bytes()),
        ("id", br#" { "a" : {"id":"x"} , "b":"\"id\":" , "\u0069d" : "e\u0031" } "#),
        ("id", br#"{"id":"x","id":"e1"}"#),
        ("/events/1/id", br#"{"events":[7, {"id":"e1"}, {"id":"x"}]}"#),
    ] {
        let work = Work::ungated();
        let store = Store::default();
        let layer = || once(&store).fingerprint(|_, _| "");
        let app = work.app(layer().key_field(field).optional());

        assert_eq!(send(&app, Request::post("/"), body.to_vec()).await.status(), 201);

        let again = send(&work.app(layer()), keyed("e1"), "").await;
        assert!(is_replayed(&again), "{:.60}", body.escape_ascii().to_string());
    }
}

#[tokio::test]
async fn an_unreadable_body_is_refused_with_its_cause_although_the_key_is_optional() {
    let work = Work::ungated();
    let app = work.app(once(&Store::default()).key_field("id").optional());

    for (body, cause) in [
        (&br#"{"id":"e1","#[..], "EOF while parsing"),
        (br#"{"id":"e1"} {}"#, "trailing characters"),
        (b"id=e1", "expected value at line 1 column 1"),
        (b"\xef\xbb\xbf{\"id\":\"e1\"}", "expected value at line 1 column 1"),
        (br#"{"id":"\ud83d"}"#, "hex escape"),
        (b"{\"id\":\"gr\xfcn\"}", "not UTF-8"),
    ] {
        let refused = send(&app, Request::post("/"), body).await;
        assert_eq!(refused.status(), StatusCode::BAD_REQUEST, "{cause}");
        let detail = problem(refused).await["detail"].to_string();
        assert!(detail.contains("can't be read") && detail.contains(cause), "{detail}");
    }

    assert_eq!(work.times(), 0);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_key_of_a_large_body_is_found_without_building_its_tree() {
    redlock_tests::own_process!();
    let peak_in_mib = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
    };
    let app = Work::ungated().app(once(&Store::default()).key_field("id"));
    let body = format!(r#"{{"items":[{}0],"id":"e1"}}"#, r#"{"a":0},"#.repeat(250_000));

    // Loads the code of a request.
    send(&app, Request::post("/"), r#"{"id":"e0"}"#).await;
    let before = peak_in_mib();
    assert_eq!(send(&app, Request::post("/"), body).await.status(), StatusCode::CREATED);

    let growth = peak_in_mib().saturating_sub(before);
    assert!(growth < 20, "{growth} MiB");
}
