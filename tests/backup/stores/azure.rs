//! Tests of what Azurite does not emulate: identities and immutability policies.

use super::*;

fn config(store: &MockStore) -> RepositoryConfig {
    RepositoryConfig { secret: Some("AAAA".to_owned()), ..s3(store, "az://bucket") }
}

fn response(status: u16, body: &str) -> MockResponse {
    MockResponse { status, body: body.into(), ..MockResponse::default() }
}

/// Checks that a refused deletion is a warning and not an outage.
pub async fn assert_deletion_is_denied(repositories: &Repositories, status: &str) {
    repositories.remove(&["kept".to_owned()]).await.unwrap();
    assert_contains(
        &repositories.warnings().concat(),
        &format!("deleting objects is not permitted ({status})"),
    );
    assert_eq!(repositories.health()[0].failure, None);
}

#[tokio::test]
async fn an_immutable_blob_in_a_batch_is_a_warning() {
    let store = MockStore::start("");
    let respond_with = |status: u16| {
        let body = format!(
            "--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\n\
             HTTP/1.1 {status} Refused\r\nContent-Length: 2\r\n\r\nno\r\n--b--\r\n"
        );
        let headers = "Content-Type: multipart/mixed; boundary=b\r\n";
        store.intercept(move |_| {
            Some(MockResponse { headers: headers.to_owned(), ..response(202, &body) })
        });
    };
    respond_with(409);
    assert_deletion_is_denied(&open(&[config(&store)], 1), "409").await;
    respond_with(500);
    open(&[config(&store)], 1).remove(&["kept".to_owned()]).await.unwrap_err();
}

#[tokio::test]
async fn identities_get_a_token_for_their_client_id() {
    let (store, issuer, dir) =
        (MockStore::start(""), MockStore::start(""), tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("token"), "pod").unwrap();
    store.intercept(|request| {
        Some(match request.headers["authorization"].as_str() {
            "Bearer issued" => error_response(404, "BlobNotFound", ""),
            _ => error_response(401, "InvalidAuthenticationInfo", ""),
        })
    });
    issuer.intercept(|request| {
        let form = String::from_utf8_lossy(&request.body);
        let is_known = match request.path.as_str() {
            "/tenant/oauth2/v2.0/token" => {
                form.contains("client_id=known&") && form.contains("client_assertion=pod&")
            }
            _ => request.query.contains(&("client_id".to_owned(), "known".to_owned())),
        };
        let token = r#"{"access_token": "issued", "expires_in": 3600, "expires_on": "9999999999"}"#;
        Some(if is_known { response(200, token) } else { response(403, "AADSTS700016: unknown") })
    });
    for (credentials, is_workload) in [("workload_identity", true), ("instance", false)] {
        // `credentials_endpoint` takes precedence over the environment and the default addresses.
        let config = |client_id: &str| RepositoryConfig {
            secret: None,
            credentials: Some(credentials.to_owned()),
            credentials_endpoint: Some(format!("http://{}/", issuer.address)),
            client_id: Some(client_id.to_owned()),
            tenant_id: is_workload.then(|| "tenant".to_owned()),
            token_file: is_workload.then(|| dir.path().join("token")),
            ..config(&store)
        };
        assert_eq!(open(&[config("known")], 1).read("a").await.unwrap(), None);
        // A refused token must not be mistaken for a missing permission to delete.
        let error = open(&[config("other")], 1).remove(&["a".to_owned()]).await.unwrap_err();
        assert_contains(
            &error.to_string(),
            "access token (HTTP status 403 Forbidden, AADSTS700016)",
        );
    }
}
