//! Tests that a repository is trusted only after a write has been read back.

use super::*;

const CONTENT: Bytes = Bytes::from_static(b"0123456789");

type Rewrite = fn(&Request, &mut MockResponse);

fn is_range(request: &Request) -> bool {
    request.headers.contains_key("range")
}

fn is_list(request: &Request) -> bool {
    !request.query.is_empty()
}

fn start(rewrite: Rewrite) -> (MockStore, Repositories) {
    let server = MockStore::start(SECRET);
    server.state().rewrite = Some(Box::new(rewrite));
    let repositories = open(&[s3(&server, "s3://bucket/path")], 1);
    (server, repositories)
}

#[tokio::test]
async fn the_first_write_is_checked_once_and_nothing_else_is_written() {
    let (server, repositories) = start(|_, _| {});
    for name in ["wal/1", "wal/2"] {
        repositories.create(name, CONTENT).await.unwrap();
    }
    let first = "GET /bucket/path/wal/1";
    let expected =
        ["PUT /bucket/path/wal/1", first, first, "GET /bucket", "PUT /bucket/path/wal/2"];
    assert_eq!(server.state().requests, expected);
}

#[tokio::test]
async fn failed_read_back_is_reported_with_its_cause() {
    let cases: [(Rewrite, &str); 7] = [
        (
            |request, response| {
                if request.method == "GET" && !is_list(request) {
                    *response = error_response(404, "NoSuchKey", "");
                }
            },
            "reported it as missing",
        ),
        (
            |request, response| {
                if request.method == "GET" && !is_list(request) {
                    response.body.reverse();
                }
            },
            "different content",
        ),
        (
            |request, response| {
                if is_range(request) {
                    response.body.reverse();
                }
            },
            "wrong bytes for a range request",
        ),
        (
            |request, response| {
                if is_range(request) {
                    (response.status, response.headers) = (200, String::new());
                }
            },
            "does not support range requests",
        ),
        (
            |request, response| {
                if is_list(request) {
                    response.body = b"<ListBucketResult></ListBucketResult>".to_vec();
                }
            },
            "in listings",
        ),
        (
            |request, response| {
                if is_list(request) {
                    response.body =
                        String::from_utf8_lossy(&response.body).replace("<Size>", "<Size>9").into();
                }
            },
            "wrong size",
        ),
        (
            |request, response| {
                if request.method == "GET" {
                    *response = error_response(403, "AccessDenied", "");
                }
            },
            "permission denied",
        ),
    ];
    for (rewrite, fault) in cases {
        let (server, repositories) = start(rewrite);
        for name in ["wal/1", "wal/2"] {
            let error = repositories.create(name, CONTENT).await.unwrap_err().to_string();
            assert_contains(&error, "a write could not be read back");
            assert_contains(&error, fault);
        }
        server.state().rewrite = None;
        repositories.read("wal/1").await.unwrap();
        assert_contains(repositories.health()[0].failure.as_ref().unwrap(), fault);
        repositories.create("wal/3", CONTENT).await.unwrap();
        assert_eq!(repositories.health()[0].failure, None);
    }
}

#[tokio::test]
async fn object_too_small_for_range_request_does_not_validate_store() {
    let (_server, repositories) = start(|request, response| {
        if is_range(request) {
            response.body.reverse();
        }
    });
    repositories.create("mark/1", "\n".into()).await.unwrap();
    repositories.create("wal/1", CONTENT).await.unwrap_err();
    repositories.create("mark/2", "\n".into()).await.unwrap_err();
}

#[tokio::test]
async fn a_range_with_status_200_is_accepted() {
    // `rclone serve s3` responds like this.
    let (server, _) = start(|_, response| {
        response.status = if response.status == 206 { 200 } else { response.status }
    });
    assert_store_works(s3(&server, "s3://bucket")).await;

    // A store may also ignore the range. The object is large enough to arrive in many chunks.
    let whole: Bytes = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let (server, body) = (MockStore::start(SECRET), whole.to_vec());
    server.intercept(move |request| {
        is_range(request).then(|| MockResponse {
            status: 200,
            body: body.clone(),
            ..MockResponse::default()
        })
    });
    let repositories = open(&[s3(&server, "s3://bucket")], 1);
    repositories.create("pack/1", whole.clone()).await.unwrap();
    for range in [0..1, 0..1_000_000, 7..700_001, 999_999..1_000_000] {
        let part = repositories.read_range("pack/1", range.clone()).await.unwrap().unwrap();
        assert!(part == whole.slice(range.start as usize..range.end as usize), "{range:?}");
    }
    for range in [999_999..1_000_001, 1_000_000..1_000_001] {
        let short = repositories.read_range("pack/1", range).await.unwrap_err();
        assert!(matches!(short, Error::Damaged { .. }), "{short}");
    }
}
