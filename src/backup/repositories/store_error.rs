//! Classifies the errors of a store and adds a hint for the operator.

use std::error::Error;
use std::io::{self, ErrorKind};

use super::store::http::ResponseError;
use super::store::temporary_credentials::CredentialsError;

/// The class of a store error, which decides how the caller reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The store reports that the object does not exist.
    Missing,
    /// The object ends before the requested range.
    TooShort,
    /// An object with this name exists.
    Exists,
    /// The store does not support the request.
    Unsupported,
    /// A retry may succeed.
    Transient,
    /// The request timed out.
    Timeout,
    /// The request fails until an operator changes the settings or the store.
    Permanent,
    /// The repository has another owner.
    ForeignOwner,
}

/// The kinds of rejected object store requests that callers handle specially.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StoreRefusal {
    /// The credentials are valid, but a permission or a retention policy forbids the operation.
    /// Holds the error code.
    Denied(String),
    /// The store objects to the form of the request, possibly to a header.
    BadRequest,
}

/// A classified store error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoreError {
    pub kind: FailureKind,
    /// The message for the operator, with a hint if one is known.
    pub message: String,
    pub refusal: Option<StoreRefusal>,
}

impl StoreError {
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), refusal: None }
    }

    fn with_refusal(self, refusal: StoreRefusal) -> Self {
        Self { refusal: Some(refusal), ..self }
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// The innermost error of a chain. The outer ones only add URLs and names of libraries.
pub(super) fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

/// The text between two delimiters.
pub(super) fn between<'a>(text: &'a str, from: &str, to: &str) -> Option<&'a str> {
    text.split_once(from)?.1.split_once(to).map(|(found, _)| found)
}

/// Classifies an error of a store or of the `object_store` library.
pub(super) fn classify_error(source: &object_store::Error) -> StoreError {
    match source {
        object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. } => {
            return StoreError::new(FailureKind::Unsupported, source.to_string());
        }
        object_store::Error::InvalidPath { .. } => {
            return StoreError::new(FailureKind::Permanent, source.to_string());
        }
        _ => {}
    }
    let root = root_cause(source);
    if let Some(error) = root.downcast_ref::<CredentialsError>() {
        let kind = if error.is_transient { FailureKind::Transient } else { FailureKind::Permanent };
        return StoreError::new(kind, error.to_string());
    }
    if let Some(error) = root.downcast_ref::<ResponseError>() {
        let store_error = StoreError::new(FailureKind::Permanent, error.to_string());
        return match error {
            ResponseError::DeletionDenied(status) => {
                store_error.with_refusal(StoreRefusal::Denied(status.to_string()))
            }
            _ => store_error,
        };
    }
    if let object_store::Error::Generic { store: "directory", .. } = source
        && let Some(error) = root.downcast_ref::<io::Error>()
        && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
    {
        let message = format!(
            "the directory is not writable: {error}. Check its permissions and mount options"
        );
        return StoreError::new(FailureKind::Permanent, message)
            .with_refusal(StoreRefusal::Denied(error.kind().to_string()));
    }
    let text = source.to_string();
    if let Some(store_error) = classify_token_error(&text) {
        return store_error;
    }
    // Only HTTP has a status. Directories fail with an OS error.
    if !text.contains("Server returned ") {
        return match source {
            object_store::Error::NotFound { .. } => {
                StoreError::new(FailureKind::Missing, "the object does not exist")
            }
            object_store::Error::AlreadyExists { .. } => {
                StoreError::new(FailureKind::Exists, "the object already exists")
            }
            _ => classify_transport_error(source),
        };
    }
    let store_error = classify_response(&text);
    match source {
        // Google and S3-compatible stores report this by the status alone.
        object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }
            if store_error.kind == FailureKind::Transient =>
        {
            StoreError { kind: FailureKind::Exists, ..store_error }
        }
        _ => store_error,
    }
}

/// Recognizes a failure to get an access token, whose status says nothing about the object. The
/// library's error types are private.
fn classify_token_error(text: &str) -> Option<StoreError> {
    if text.contains("Error reading federated token file") {
        return Some(StoreError::new(
            FailureKind::Permanent,
            "could not read the workload identity token: check `token_file`",
        ));
    }
    let status =
        between(text.split_once("Error performing token request")?.1, "status code: ", ":")?;
    // Only the error number is repeated, because the response may quote the token.
    let code = between(text, "AADSTS", ":").and_then(|code| code.parse::<u32>().ok());
    let code = code.map(|code| format!(", AADSTS{code}")).unwrap_or_default();
    let message = format!(
        "could not get an access token (HTTP status {status}{code}): check the identity and its settings"
    );
    Some(StoreError::new(FailureKind::Transient, message))
}

/// Classifies an object store request that failed without an HTTP response, by its root cause.
fn classify_transport_error(source: &object_store::Error) -> StoreError {
    let deepest = root_cause(source).to_string();
    if causes(source).any(|error| error.to_string().starts_with("tunnel error")) {
        if deepest.contains("authorization required") {
            return StoreError::new(
                FailureKind::Permanent,
                ResponseError::ProxyAuthentication.to_string(),
            );
        }
        let message = format!(
            "could not connect through the proxy: {deepest}. Check `proxy` and its access rules"
        );
        return StoreError::new(FailureKind::Transient, message);
    }
    if deepest.starts_with("Wanted range starting at") {
        return StoreError::new(FailureKind::TooShort, deepest);
    }
    let hint = if deepest.contains("UnknownIssuer") || deepest.contains("unknown issuer") {
        ": set `ca_file` to the certificate of the object store's CA"
    } else if deepest.contains("NotValidYet") || deepest.contains("not valid yet") {
        ": check this host's clock"
    } else {
        ""
    };
    if deepest.contains("timed out") || deepest.contains("deadline has elapsed") {
        return StoreError::new(FailureKind::Timeout, "the request timed out");
    }
    StoreError::new(FailureKind::Transient, format!("{deepest}{hint}"))
}

/// Classifies an error response. All stores put an error code into XML, and the codes mean the same
/// in all of them.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn classify_response(text: &str) -> StoreError {
    let status = between(text, "status code: ", ":").unwrap_or("unknown");
    let code = between(text, "<Code>", "</Code>").unwrap_or_default();
    let message = between(text, "<Message>", "</Message>").unwrap_or_default();
    let message = message.lines().next().unwrap_or_default();
    let detail = between(text, "<AuthenticationErrorDetail>", "</AuthenticationErrorDetail>");
    let detail = detail.unwrap_or_default();
    let permanent =
        |hint: &str| StoreError::new(FailureKind::Permanent, format!("{hint} ({code})"));
    let denied = |hint: &str| permanent(hint).with_refusal(StoreRefusal::Denied(code.to_owned()));
    let clock = || {
        let server_time = between(text, "<ServerTime>", "</ServerTime>");
        let server_time =
            server_time.map(|time| format!(" (store time: {time})")).unwrap_or_default();
        permanent(&format!(
            "the clocks of this host and the object store differ by more than 15 \
             minutes{server_time}: synchronize this host's clock with chrony or \
             systemd-timesyncd"
        ))
    };
    match code {
        "NoSuchKey" | "BlobNotFound" => {
            StoreError::new(FailureKind::Missing, "the object does not exist")
        }
        _ if status.starts_with("416") => {
            StoreError::new(FailureKind::TooShort, "the object is shorter than the requested range")
        }
        "BlobAlreadyExists" | "PreconditionFailed" | "ConditionNotMet" => {
            StoreError::new(FailureKind::Exists, "the object already exists")
        }
        "NotImplemented" if message.contains("encryption") => permanent(
            "the object store does not support this encryption: correct or remove \
             `server_side_encryption` and `kms_key_id`",
        ),
        "NotImplemented" => {
            StoreError::new(FailureKind::Unsupported, format!("{status}: {message}"))
                .with_refusal(StoreRefusal::BadRequest)
        }
        "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => permanent(
            "an object is in an archive storage class and cannot be read: restore it in the store, and remove the \
             lifecycle rule that archived it",
        ),
        "InvalidStorageClass" => permanent(
            "the object store does not support this `storage_class`: correct or remove it",
        ),
        _ if code.starts_with("KMS.") && code.contains("Throttl") => StoreError::new(
            FailureKind::Transient,
            format!("the KMS is throttling requests ({code})"),
        ),
        _ if code.to_ascii_lowercase().starts_with("kms") || message.contains("kms:") => permanent(
            "the KMS key cannot be used: check `kms_key_id`, and allow kms:GenerateDataKey and kms:Decrypt for it",
        ),
        "BlobImmutableDueToPolicy"
        | "BlobImmutableDueToLegalHold"
        | "RetentionPolicyNotMet"
        | "ObjectUnderActiveHold"
        | "ObjectLocked" => denied("a retention policy of the store protects the object"),
        "BadDigest" | "XAmzContentChecksumMismatch" | "XAmzContentSHA256Mismatch" => {
            StoreError::new(
                FailureKind::Transient,
                format!("the data was corrupted in transit to the object store ({code})"),
            )
        }
        "RequestTimeTooSkewed" => clock(),
        "AuthenticationFailed" if detail.contains("date header") => clock(),
        "ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired" | "RequestExpired" => {
            permanent(
                "the credentials have expired: write new ones to `secret_file`, which is \
                 reloaded automatically",
            )
        }
        "AuthenticationFailed" if detail.contains("time frame") => permanent(
            "the SAS token has expired or is not valid yet: write a new one to `secret_file`, \
             which is reloaded automatically",
        ),
        "InvalidAccessKeyId" | "InvalidToken" => {
            permanent("the object store does not recognize this `account`")
        }
        "SignatureDoesNotMatch" | "AuthenticationFailed" => {
            permanent("authentication failed: `secret` does not match `account`")
        }
        "AuthorizationFailure" => permanent(
            "the object store rejected the credentials or this host's IP address: check \
             `account`, `secret` and the store's firewall rules",
        ),
        "AccessDenied" | "AuthorizationPermissionMismatch" => denied(
            "permission denied: the credentials must be allowed to list, read and write objects. If a bucket \
             policy requires encryption, set `server_side_encryption`",
        ),
        "NoSuchBucket" | "ContainerNotFound" => {
            permanent("the bucket does not exist: create it, or correct `address`")
        }
        "PermanentRedirect"
        | "AuthorizationHeaderMalformed"
        | "IllegalLocationConstraintException" => {
            let region = between(text, "<Region>", "</Region>");
            let region = region.map(|region| format!(": set `region = \"{region}\"`"));
            permanent(&format!("the bucket is in another region{}", region.unwrap_or_default()))
        }
        _ if status.starts_with("401") => permanent("the object store rejected the credentials"),
        // A 404 without a known error code does not prove that the object is missing.
        _ if status.starts_with("404") => StoreError::new(
            FailureKind::Transient,
            format!(
                "HTTP status {status} without a known error code: check that `endpoint` points \
                 to the object store"
            ),
        ),
        _ => {
            let more = [code, message].into_iter().filter(|part| !part.is_empty());
            let more: String = more.map(|part| format!(", {part}")).collect();
            let store_error =
                StoreError::new(FailureKind::Transient, format!("HTTP status {status}{more}"));
            match status.get(..3) {
                Some("400") if code == "RequestTimeout" => store_error,
                Some("400" | "501") => store_error.with_refusal(StoreRefusal::BadRequest),
                Some("403" | "405") => {
                    store_error.with_refusal(StoreRefusal::Denied(status.to_owned()))
                }
                _ => store_error,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(status: &str, body: &str) -> StoreError {
        classify_response(&format!(
            "Generic S3 error: Error performing GET http://a/b in 1ms - \
             Server returned non-2xx status code: {status}: {body}"
        ))
    }

    #[test]
    fn object_is_missing_only_with_an_explicit_error_code() {
        let missing = "<Error><Code>NoSuchKey</Code><Message>No such key</Message></Error>";
        assert_eq!(classify("404 Not Found", missing).kind, FailureKind::Missing);
        assert_eq!(
            classify("404 Not Found", "<Code>NoSuchBucket</Code>").kind,
            FailureKind::Permanent
        );
        assert_eq!(classify("404 Not Found", "<html>nginx</html>").kind, FailureKind::Transient);
        assert_eq!(classify("404 Not Found", "").kind, FailureKind::Transient);
    }

    #[test]
    fn permanent_errors_include_a_hint() {
        for (status, body, expected) in [
            (
                "403 Forbidden",
                "<Code>RequestTimeTooSkewed</Code><ServerTime>2026-12-24T04:00:00Z</ServerTime>",
                "store time: 2026-12-24T04:00:00Z",
            ),
            (
                "501 Not Implemented",
                "<Code>NotImplemented</Code><Message>Server side encryption specified</Message>",
                "`server_side_encryption`",
            ),
            ("400 Bad Request", "<Code>ExpiredToken</Code>", "`secret_file`"),
            ("403 Forbidden", "<Code>SignatureDoesNotMatch</Code>", "does not match `account`"),
            (
                "400 Bad Request",
                "<Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region>",
                "set `region = \"eu-west-1\"`",
            ),
            (
                "403 Server failed to authenticate",
                "<Code>AuthenticationFailed</Code><AuthenticationErrorDetail>Request date header too old\
                 </AuthenticationErrorDetail>",
                "clock",
            ),
        ] {
            let store_error = classify(status, body);
            assert_eq!(store_error.kind, FailureKind::Permanent, "{body}");
            assert!(store_error.message.contains(expected), "{}", store_error.message);
        }
        let busy =
            classify("503 Service Unavailable", "<Code>SlowDown</Code><Message>Slower</Message>");
        assert_eq!(busy.kind, FailureKind::Transient);
        assert_eq!(busy.message, "HTTP status 503 Service Unavailable, SlowDown, Slower");
    }
}
