//! Tests of temporary credentials, issued by mocks on loopback.

use std::sync::{Arc, Mutex};

use super::*;

const FAR_FUTURE: &str = "2999-01-01T00:00:00Z";
const EXPIRED: &str = "2001-01-01T00:00:00Z";

/// A store that accepts one session token, a mock that issues credentials, and a file with the
/// token for that mock.
struct CredentialsFixture {
    store: MockStore,
    issuer: MockStore,
    /// The valid session token, and the expiration time that the issuer reports.
    session: Arc<Mutex<(&'static str, &'static str)>>,
    dir: tempfile::TempDir,
}

impl CredentialsFixture {
    /// `issue` gets a request, the session token and its expiration, and returns the body of the
    /// response.
    fn new(issue: fn(&Request, &str, &str) -> Option<String>) -> Self {
        let (store, issuer) = (MockStore::start(SECRET), MockStore::start(""));
        let session = Arc::new(Mutex::new(("first", FAR_FUTURE)));
        let (valid, issued) = (session.clone(), session.clone());
        store.intercept(move |request| {
            let token = request.headers.get("x-amz-security-token").map(String::as_str);
            (token != Some(valid.lock().unwrap().0))
                .then(|| error_response(400, "ExpiredToken", ""))
        });
        issuer.intercept(move |request| {
            let (token, expiration) = *issued.lock().unwrap();
            Some(match issue(request, token, expiration) {
                Some(body) => {
                    MockResponse { status: 200, body: body.into(), ..MockResponse::default() }
                }
                None => {
                    error_response(403, "AccessDenied", &String::from_utf8_lossy(&request.body))
                }
            })
        });
        let setup = Self { store, issuer, session, dir: tempfile::tempdir().unwrap() };
        setup.write_token("pod+token\n");
        setup
    }

    fn write_token(&self, token: &str) {
        std::fs::write(self.dir.path().join("token"), token).unwrap();
    }

    /// The only way in which tests set `credentials`. It always sets `credentials_endpoint`, which
    /// takes precedence over the environment and over the default addresses.
    fn config(&self, credentials: &str) -> RepositoryConfig {
        RepositoryConfig {
            account: None,
            secret: None,
            credentials: Some(credentials.to_owned()),
            credentials_endpoint: Some(format!("http://{}/", self.issuer.address)),
            role_arn: (credentials == "web_identity").then(|| "arn:aws:iam::1:role/r".to_owned()),
            token_file: (credentials != "instance").then(|| self.dir.path().join("token")),
            ..s3(&self.store, "s3://bucket")
        }
    }

    /// Checks that credentials are used, cached, and replaced when the store refuses them or they
    /// expire.
    async fn check(&self, credentials: &str, requests_per_fetch: usize) {
        assert_store_works(self.config(credentials)).await;
        assert_eq!(self.issuer.count(""), requests_per_fetch);
        let repositories = open(&[self.config(credentials)], 1);
        repositories.create("a", sample_content()).await.unwrap();
        *self.session.lock().unwrap() = ("second", EXPIRED);
        repositories.create("b", sample_content()).await.unwrap();
        *self.session.lock().unwrap() = ("third", FAR_FUTURE);
        repositories.create("c", sample_content()).await.unwrap();
        assert_eq!(self.store.count("PUT /bucket/c"), 1, "expired credentials were sent");
    }
}

fn json(token: &str, expiration: &str) -> String {
    let credentials = serde_json::json!({
        "AccessKeyId": "tester", "SecretAccessKey": SECRET, "Token": token, "Expiration": expiration,
    });
    credentials.to_string()
}

#[tokio::test]
async fn a_web_identity_is_exchanged_at_sts() {
    let setup = CredentialsFixture::new(|request, token, expiration| {
        let form = String::from_utf8_lossy(&request.body);
        let required = [
            "Action=AssumeRoleWithWebIdentity",
            "RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fr",
            "WebIdentityToken=pod%2Btoken",
        ];
        required.iter().all(|pair| form.split('&').any(|sent| sent == *pair)).then(|| {
            format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <SessionToken>{token}</SessionToken><SecretAccessKey>{SECRET}</SecretAccessKey>\
                 <Expiration>{expiration}</Expiration><AccessKeyId>tester</AccessKeyId>\
                 </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            )
        })
    });
    setup.check("web_identity", 1).await;

    let proxy = network::Proxy::start(setup.issuer.address, None);
    let proxied = RepositoryConfig { proxy: Some(proxy.url()), ..setup.config("web_identity") };
    setup.write_token("revoked");
    let error = write_error(proxied).await;
    assert_contains(&error, "could not get web identity credentials from http://127.0.0.1");
    assert_contains(&error, "AccessDenied");
    assert!(!error.contains("revoked"), "{error}");
    assert_contains(&proxy.requests()[0], "POST http://127.0.0.1");

    // A credential failure must not be mistaken for a missing permission to delete.
    let repositories = open(&[setup.config("web_identity")], 1);
    repositories.remove(&["a".to_owned()]).await.unwrap_err();
    std::fs::remove_file(setup.dir.path().join("token")).unwrap();
    assert_contains(&write_error(setup.config("web_identity")).await, "could not read token file");
}

#[tokio::test]
async fn container_endpoint_bypasses_proxy() {
    let setup = CredentialsFixture::new(|request, token, expiration| {
        (request.headers.get("authorization")? == "pod+token").then(|| json(token, expiration))
    });
    setup.check("container", 1).await;

    // This proxy forwards only to the store.
    let proxy = network::Proxy::start(setup.store.address, None);
    let proxied = RepositoryConfig { proxy: Some(proxy.url()), ..setup.config("container") };
    open(&[proxied], 1).create("d", sample_content()).await.unwrap();

    // A 404 from the credentials endpoint does not mean that the object is missing.
    setup.issuer.intercept(|_| Some(error_response(404, "NoSuchKey", "")));
    let error = open(&[setup.config("container")], 1).read("a").await.unwrap_err();
    assert_contains(&error.to_string(), "could not get container credentials");
    setup.issuer.intercept(|_| {
        Some(MockResponse {
            status: 200,
            body: json("a\nb", FAR_FUTURE).into(),
            ..MockResponse::default()
        })
    });
    assert_contains(&write_error(setup.config("container")).await, "contains no credentials");
}

#[tokio::test]
async fn instance_metadata_uses_session_token() {
    let setup = CredentialsFixture::new(|request, token, expiration| {
        if (&*request.method, &*request.path) == ("PUT", "/latest/api/token") {
            let has_ttl = request.headers.contains_key("x-aws-ec2-metadata-token-ttl-seconds");
            return has_ttl.then(|| "imds".to_owned());
        }
        request.headers.get("x-aws-ec2-metadata-token").filter(|token| *token == "imds")?;
        match request.path.strip_prefix("/latest/meta-data/iam/security-credentials/")? {
            "" => Some("role".to_owned()),
            role => (role == "role").then(|| json(token, expiration)),
        }
    });
    setup.check("instance", 3).await;
}
