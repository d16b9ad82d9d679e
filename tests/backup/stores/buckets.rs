//! Tests of bucket settings: Object Lock, encryption, storage classes, addressing style, and denied
//! deletion.

use super::*;

const CHECKSUM: &str = "x-amz-checksum-sha256";

fn bucket(server: &MockStore) -> RepositoryConfig {
    s3(server, "s3://bucket")
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Refuses writes without a checksum, as Amazon does for a bucket with a default retention period.
fn enable_object_lock(server: &MockStore) {
    server.intercept(|request| {
        let is_refused = request.method == "PUT" && !request.headers.contains_key(CHECKSUM);
        is_refused.then(|| error_response(400, "InvalidRequest", ""))
    });
}

#[tokio::test]
async fn object_lock_gets_a_checksum_with_every_write() {
    let server = MockStore::start(SECRET);
    enable_object_lock(&server);
    assert_store_works(bucket(&server)).await;
}

#[tokio::test]
async fn checksums_are_omitted_if_the_store_rejects_them() {
    for (status, code, conditions_unknown) in [
        (400, "InvalidArgument", false),
        (501, "NotImplemented", false),
        (400, "InvalidArgument", true),
    ] {
        let server = MockStore::start(SECRET);
        server.state().conditions_unsupported = conditions_unknown;
        server.intercept(move |request| {
            request.headers.contains_key(CHECKSUM).then(|| error_response(status, code, ""))
        });
        let repositories = open(&[bucket(&server)], 1);
        repositories.create("a", sample_content()).await.unwrap();
        repositories.create("b", sample_content()).await.unwrap();
        assert_eq!(server.count("PUT /bucket/b"), 1, "the rejection is remembered");
        let error = repositories.create("b", "two".into()).await.unwrap_err();
        assert!(matches!(error, Error::Conflict { .. }), "{error}");
        // The decision is not final.
        enable_object_lock(&server);
        repositories.create("c", sample_content()).await.unwrap();
    }
}

#[tokio::test]
async fn encryption_and_storage_class_are_sent_with_every_write() {
    const SSE: &str = "x-amz-server-side-encryption";
    const KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
    type Case = (fn(&mut RepositoryConfig), &'static [(&'static str, &'static str)]);
    let cases: [Case; 5] = [
        (|p| p.server_side_encryption = Some("AES256".into()), &[(SSE, "AES256")]),
        (|p| p.server_side_encryption = Some("aws:kms".into()), &[(SSE, "aws:kms")]),
        (|p| p.kms_key_id = Some("alias/k".into()), &[(SSE, "aws:kms"), (KEY, "alias/k")]),
        (
            |p| {
                (p.server_side_encryption, p.kms_key_id) =
                    (Some("aws:kms:dsse".into()), Some("k".into()))
            },
            &[(SSE, "aws:kms:dsse"), (KEY, "k")],
        ),
        (
            |p| p.storage_class = Some("STANDARD_IA".into()),
            &[("x-amz-storage-class", "STANDARD_IA")],
        ),
    ];
    for (configure, required) in cases {
        let server = MockStore::start(SECRET);
        server.intercept(move |request| {
            let has = |(name, value): &(&str, &str)| {
                request.headers.get(*name).is_some_and(|v| v == value)
            };
            match request.method.as_str() {
                "PUT" => {
                    (!required.iter().all(has)).then(|| error_response(403, "AccessDenied", ""))
                }
                _ => request
                    .headers
                    .contains_key(SSE)
                    .then(|| error_response(400, "InvalidArgument", "")),
            }
        });
        let mut config = bucket(&server);
        assert_contains(&write_error(config.clone()).await, "`server_side_encryption`");
        configure(&mut config);
        assert_store_works(config).await;
    }
}

#[tokio::test]
async fn virtual_hosted_style_puts_the_bucket_into_the_host_name() {
    let server = MockStore::start(SECRET);
    server.intercept(|request| {
        request.target.contains("bucket").then(|| error_response(403, "PathStyle", ""))
    });
    let endpoint = Some(format!("http://localhost:{}", server.address.port()));
    assert_store_works(RepositoryConfig { endpoint, virtual_hosted: true, ..bucket(&server) })
        .await;
    assert!(server.state().objects.contains_key("/bucket/main/7/wal/3"));
}

#[tokio::test]
async fn bucket_setting_errors_include_hints() {
    let server = MockStore::start(SECRET);
    for (status, code, headers, hint) in [
        (403, "InvalidObjectState", "", "archive storage class"),
        (400, "InvalidStorageClass", "", "`storage_class`"),
        (400, "KMS.NotFoundException", "", "`kms_key_id`"),
        (
            301,
            "PermanentRedirect",
            "x-amz-bucket-region: eu-west-1\r\n",
            "set `region = \"eu-west-1\"`",
        ),
        (301, "PermanentRedirect", "", "correct `region` or `endpoint`"),
    ] {
        server.intercept(move |_| {
            Some(MockResponse { headers: headers.to_owned(), ..error_response(status, code, "") })
        });
        server.state().requests.clear();
        let repositories = Repositories::open(&[bucket(&server)], 1).unwrap();
        assert_contains(&repositories.read("a").await.unwrap_err().to_string(), hint);
        assert!(server.count("") <= 2, "{code} was retried");
    }
}

#[tokio::test]
async fn refused_deletions_raise_one_persistent_warning() {
    let (server, dir) = (MockStore::start(SECRET), tempfile::tempdir().unwrap());
    server.intercept(|request| {
        (request.method == "DELETE").then(|| error_response(403, "AccessDenied", ""))
    });
    let repositories = open(&[bucket(&server), directory(dir.path())], 2);
    let mut warnings = Vec::new();
    for round in 0..3 {
        let objects = [0, 1, 2].map(|n| format!("wal/{round}{n}"));
        for name in &objects {
            repositories.create(name, sample_content()).await.unwrap();
        }
        assert_eq!(repositories.warnings(), warnings, "a write does not clear the warning");
        repositories.remove(&objects).await.unwrap();
        assert_eq!(repositories.health()[0].failure, None);
        assert!(!dir.path().join(&objects[0]).exists(), "the other repository still expires");
        warnings = repositories.warnings();
    }
    assert_eq!((warnings.len(), repositories.undeletable()), (1, names(&["s3://bucket"])));
    assert_contains(&warnings[0], "`append_only = true`");
    assert_eq!(
        server.count("DELETE /bucket/wal/2"),
        1,
        "one request shows that nothing has changed"
    );

    server.state().intercept = None;
    repositories.remove(&names(&["wal/00", "wal/01"])).await.unwrap();
    assert!(repositories.warnings().is_empty() && repositories.undeletable().is_empty());
    assert_eq!(server.state().objects.len(), 7);
    // An outage is still an error.
    server.state().permanent_fault = Some(Fault::Status(503, "SlowDown"));
    repositories.remove(&names(&["wal/02"])).await.unwrap_err();
}

#[tokio::test]
async fn a_backup_that_cannot_be_deleted_keeps_its_data() {
    let server = MockStore::start(SECRET);
    // Retention counts from the creation of each object, and a backup is younger than its packs.
    server.intercept(|request| {
        let is_retained = request.method == "DELETE" && request.path.contains("/backup/");
        is_retained.then(|| error_response(403, "RetentionPolicyNotMet", ""))
    });
    let repositories = open(&[bucket(&server)], 1).with_prefix("main/7");
    for name in ["pack/1", "backup/1"] {
        repositories.create(name, sample_content()).await.unwrap();
    }
    let (backup, packs) = (names(&["backup/1"]), names(&["pack/1"]));
    repositories.remove_in_order(&backup, &packs).await.unwrap();
    assert_eq!(server.state().objects.len(), 2);
    server.state().intercept = None;
    // The operator may have decided to keep the backup since, so the refused deletion is not
    // repeated.
    repositories.remove(&names(&["wal/1"])).await.unwrap();
    assert_eq!(server.state().objects.len(), 2);
    repositories.remove_in_order(&backup, &packs).await.unwrap();
    assert_eq!(server.state().objects.len(), 0);
}

#[tokio::test]
async fn an_append_only_repository_is_never_asked_to_delete() {
    let server = MockStore::start(SECRET);
    let repositories = open(&[RepositoryConfig { append_only: true, ..bucket(&server) }], 1);
    repositories.create("wal/1", sample_content()).await.unwrap();
    repositories.remove(&names(&["wal/1"])).await.unwrap();
    assert_eq!(
        (server.count("DELETE"), repositories.warnings().len(), repositories.undeletable().len()),
        (0, 0, 1)
    );
}

#[tokio::test]
async fn counters_match_the_requests_that_the_store_sees() {
    let server = MockStore::start(SECRET);
    server.state().page_size = 1;
    let repositories = open(&[bucket(&server)], 1);
    for name in ["wal/1", "wal/2", "wal/3"] {
        repositories.create(name, sample_content()).await.unwrap();
    }
    repositories.list("wal", "").await.unwrap();
    repositories.remove(&names(&["wal/1", "wal/2"])).await.unwrap();
    let counted = repositories.requests()[0].1;
    assert_eq!((counted.put, counted.get, counted.list, counted.delete), (3, 2, 1 + 3, 2));
    assert_eq!(counted.total(), server.count("") as u64);
}
