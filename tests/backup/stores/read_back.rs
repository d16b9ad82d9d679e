//! Tests that a repository is trusted only after a write has been read back.

use super::*;

const CONTENT: Bytes = Bytes::from_static(b"0123456789");

type Rewrite = fn(&Request, &mut Answer);

fn is_range(request: &Request) -> bool {
    request.headers.contains_key("range")
}

fn is_list(request: &Request) -> bool {
    !request.query.is_empty()
}

fn start(rewrite: Rewrite) -> (Server, Sites) {
    let server = Server::start(SECRET);
    server.state().rewrite = Some(Box::new(rewrite));
    let sites = open(&[s3(&server, "s3://bucket/path")], 1);
    (server, sites)
}

#[tokio::test]
async fn the_first_write_is_checked_once_and_nothing_else_is_written() {
    let (server, sites) = start(|_, _| {});
    for name in ["wal/1", "wal/2"] {
        sites.create(name, CONTENT).await.unwrap();
    }
    let first = "GET /bucket/path/wal/1";
    let expected =
        ["PUT /bucket/path/wal/1", first, first, "GET /bucket", "PUT /bucket/path/wal/2"];
    assert_eq!(server.state().asked, expected);
}

#[tokio::test]
async fn a_store_that_cannot_return_a_write_is_refused_by_name() {
    let cases: [(Rewrite, &str); 7] = [
        (
            |request, answer| {
                if request.method == "GET" && !is_list(request) {
                    *answer = refused(404, "NoSuchKey", "");
                }
            },
            "reported it as missing",
        ),
        (
            |request, answer| {
                if request.method == "GET" && !is_list(request) {
                    answer.body.reverse();
                }
            },
            "different content",
        ),
        (
            |request, answer| {
                if is_range(request) {
                    answer.body.reverse();
                }
            },
            "wrong bytes for a range request",
        ),
        (
            |request, answer| {
                if is_range(request) {
                    (answer.status, answer.headers) = (200, String::new());
                }
            },
            "does not support range requests",
        ),
        (
            |request, answer| {
                if is_list(request) {
                    answer.body = b"<ListBucketResult></ListBucketResult>".to_vec();
                }
            },
            "in listings",
        ),
        (
            |request, answer| {
                if is_list(request) {
                    answer.body =
                        String::from_utf8_lossy(&answer.body).replace("<Size>", "<Size>9").into();
                }
            },
            "wrong size",
        ),
        (
            |request, answer| {
                if request.method == "GET" {
                    *answer = refused(403, "AccessDenied", "");
                }
            },
            "permission denied",
        ),
    ];
    for (rewrite, fault) in cases {
        let (server, sites) = start(rewrite);
        for name in ["wal/1", "wal/2"] {
            let error = sites.create(name, CONTENT).await.unwrap_err().to_string();
            assert_contains(&error, "a write could not be read back");
            assert_contains(&error, fault);
        }
        server.state().rewrite = None;
        sites.read("wal/1").await.unwrap();
        assert_contains(sites.health()[0].why.as_ref().unwrap(), fault);
        sites.create("wal/3", CONTENT).await.unwrap();
        assert_eq!(sites.health()[0].why, None);
    }
}

#[tokio::test]
async fn an_object_too_small_for_a_range_proves_nothing() {
    let (_server, sites) = start(|request, answer| {
        if is_range(request) {
            answer.body.reverse();
        }
    });
    sites.create("mark/1", "\n".into()).await.unwrap();
    sites.create("wal/1", CONTENT).await.unwrap_err();
    sites.create("mark/2", "\n".into()).await.unwrap_err();
}

#[tokio::test]
async fn a_range_with_status_200_is_accepted() {
    // `rclone serve s3` responds like this.
    let (server, _) =
        start(|_, answer| answer.status = if answer.status == 206 { 200 } else { answer.status });
    use_store(s3(&server, "s3://bucket")).await;

    // A store may also ignore the range. The object is large enough to arrive in many chunks.
    let whole: Bytes = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let (server, body) = (Server::start(SECRET), whole.to_vec());
    server.intercept(move |request| {
        is_range(request).then(|| Answer { status: 200, body: body.clone(), ..Answer::default() })
    });
    let sites = open(&[s3(&server, "s3://bucket")], 1);
    sites.create("pack/1", whole.clone()).await.unwrap();
    for range in [0..1, 0..1_000_000, 7..700_001, 999_999..1_000_000] {
        let part = sites.read_range("pack/1", range.clone()).await.unwrap().unwrap();
        assert!(part == whole.slice(range.start as usize..range.end as usize), "{range:?}");
    }
    for range in [999_999..1_000_001, 1_000_000..1_000_001] {
        let short = sites.read_range("pack/1", range).await.unwrap_err();
        assert!(matches!(short, Error::Damaged { .. }), "{short}");
    }
}
