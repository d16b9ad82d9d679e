//! Classifies the errors of a store and adds a hint for the operator.

use std::error::Error;
use std::io::{self, ErrorKind};

use object_store::Error as Said;

use super::store::http::ResponseError;
use super::store::temporary::CredentialsError;

/// The class of a store error, which decides how the caller reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The store reports that the object does not exist.
    Missing,
    /// The object ends before the requested range.
    Short,
    /// An object with this name exists.
    Exists,
    /// The store does not support the request.
    Unsupported,
    /// A retry may succeed.
    Soon,
    /// The request timed out.
    Silent,
    /// The request fails until an operator changes the settings or the store.
    Lasting,
    /// The repository has another owner.
    Foreign,
}

/// Refusals to which the caller has a specific reaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The credentials are valid, but a permission or a retention policy forbids the operation. Holds the error code.
    Denied(String),
    /// The store objects to the form of the request, possibly to a header.
    BadRequest,
}

/// A classified store error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub cause: Cause,
    /// The message for the operator, with a hint if one is known.
    pub why: String,
    pub refusal: Option<Refusal>,
}

impl Trouble {
    pub fn new(cause: Cause, why: impl Into<String>) -> Self {
        Self { cause, why: why.into(), refusal: None }
    }

    fn with(self, refusal: Refusal) -> Self {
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
pub(super) fn judge(said: &Said) -> Trouble {
    match said {
        Said::NotImplemented { .. } | Said::NotSupported { .. } => {
            return Trouble::new(Cause::Unsupported, said.to_string());
        }
        Said::InvalidPath { .. } => return Trouble::new(Cause::Lasting, said.to_string()),
        _ => {}
    }
    let root = root_cause(said);
    if let Some(error) = root.downcast_ref::<CredentialsError>() {
        let cause = if error.is_transient { Cause::Soon } else { Cause::Lasting };
        return Trouble::new(cause, error.to_string());
    }
    if let Some(error) = root.downcast_ref::<ResponseError>() {
        return Trouble::new(Cause::Lasting, error.to_string());
    }
    if let Said::Generic { store: "directory", .. } = said
        && let Some(error) = root.downcast_ref::<io::Error>()
        && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
    {
        let why = format!(
            "the directory is not writable: {error}. Check its permissions and mount options"
        );
        return Trouble::new(Cause::Lasting, why).with(Refusal::Denied(error.kind().to_string()));
    }
    let text = said.to_string();
    // Only HTTP has a status. Directories fail with an OS error.
    if !text.contains("Server returned ") {
        return match said {
            Said::NotFound { .. } => Trouble::new(Cause::Missing, "it is not there"),
            Said::AlreadyExists { .. } => Trouble::new(Cause::Exists, "it is there"),
            _ => on_the_way(said),
        };
    }
    let trouble = answered(&text);
    match said {
        // Google and S3-compatible stores report this by the status alone.
        Said::AlreadyExists { .. } | Said::Precondition { .. } if trouble.cause == Cause::Soon => {
            Trouble { cause: Cause::Exists, ..trouble }
        }
        _ => trouble,
    }
}

/// Classifies an error without a response by its root cause.
fn on_the_way(said: &Said) -> Trouble {
    let deepest = root_cause(said).to_string();
    if causes(said).any(|error| error.to_string().starts_with("tunnel error")) {
        if deepest.contains("authorization required") {
            return Trouble::new(Cause::Lasting, ResponseError::ProxyAuthentication.to_string());
        }
        let why = format!(
            "could not connect through the proxy: {deepest}. Check `proxy` and its access rules"
        );
        return Trouble::new(Cause::Soon, why);
    }
    if deepest.starts_with("Wanted range starting at") {
        return Trouble::new(Cause::Short, deepest);
    }
    let mend = if deepest.contains("UnknownIssuer") || deepest.contains("unknown issuer") {
        ": put the certificate of the store's CA into `authority_file`"
    } else if deepest.contains("NotValidYet") || deepest.contains("not valid yet") {
        ": is this machine's clock right?"
    } else {
        ""
    };
    if deepest.contains("timed out") || deepest.contains("deadline has elapsed") {
        return Trouble::new(Cause::Silent, "there was no answer in time");
    }
    Trouble::new(Cause::Soon, format!("{deepest}{mend}"))
}

/// Classifies an error response. All stores put an error code into XML, and the codes mean the same
/// in all of them.
fn answered(text: &str) -> Trouble {
    let status = between(text, "status code: ", ":").unwrap_or("an error");
    let code = between(text, "<Code>", "</Code>").unwrap_or_default();
    let message = between(text, "<Message>", "</Message>").unwrap_or_default();
    let message = message.lines().next().unwrap_or_default();
    let detail = between(text, "<AuthenticationErrorDetail>", "</AuthenticationErrorDetail>");
    let detail = detail.unwrap_or_default();
    let lasting = |mend: &str| Trouble::new(Cause::Lasting, format!("{mend} ({code})"));
    let denied = |hint: &str| lasting(hint).with(Refusal::Denied(code.to_owned()));
    let clock = || {
        let theirs = between(text, "<ServerTime>", "</ServerTime>");
        let theirs = theirs.map(|time| format!(": there it is {time}")).unwrap_or_default();
        lasting(&format!(
            "this machine's clock and the store's differ by more than 15 minutes{theirs}. \
             Set this machine's clock, and let chrony or systemd-timesyncd keep it"
        ))
    };
    match code {
        "NoSuchKey" | "BlobNotFound" => Trouble::new(Cause::Missing, "it is not there"),
        _ if status.starts_with("416") => Trouble::new(Cause::Short, "it is too short"),
        "BlobAlreadyExists" | "PreconditionFailed" | "ConditionNotMet" => {
            Trouble::new(Cause::Exists, "it is there")
        }
        "NotImplemented" if message.contains("encryption") => lasting(
            "the store does not offer this encryption: correct or remove `server_side_encryption` and `kms_key_id`",
        ),
        "NotImplemented" => Trouble::new(Cause::Unsupported, format!("{status}: {message}"))
            .with(Refusal::BadRequest),
        "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => lasting(
            "an object is in an archive storage class and cannot be read: restore it in the store, and remove the \
             lifecycle rule that archived it",
        ),
        "InvalidStorageClass" => {
            lasting("the store does not offer this `storage_class`: correct or remove it")
        }
        _ if code.starts_with("KMS.") && code.contains("Throttl") => {
            Trouble::new(Cause::Soon, format!("the KMS is throttling requests ({code})"))
        }
        _ if code.to_ascii_lowercase().starts_with("kms") || message.contains("kms:") => lasting(
            "the KMS key cannot be used: check `kms_key_id`, and allow kms:GenerateDataKey and kms:Decrypt for it",
        ),
        "BlobImmutableDueToPolicy"
        | "BlobImmutableDueToLegalHold"
        | "RetentionPolicyNotMet"
        | "ObjectUnderActiveHold"
        | "ObjectLocked" => denied("a retention policy of the store protects the object"),
        "BadDigest" | "XAmzContentChecksumMismatch" | "XAmzContentSHA256Mismatch" => Trouble::new(
            Cause::Soon,
            format!("the data was corrupted on its way to the store ({code})"),
        ),
        "RequestTimeTooSkewed" => clock(),
        "AuthenticationFailed" if detail.contains("date header") => clock(),
        "ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired" | "RequestExpired" => {
            lasting(
                "its credentials have ended: put new ones into `secret_file`, which is read anew by itself",
            )
        }
        "AuthenticationFailed" if detail.contains("time frame") => lasting(
            "the SAS has ended, or has not begun: put a new one into `secret_file`, which is read anew by itself",
        ),
        "InvalidAccessKeyId" | "InvalidToken" => lasting("the store does not know this `account`"),
        "SignatureDoesNotMatch" | "AuthenticationFailed" => {
            lasting("`secret` is not the one of `account`")
        }
        "AuthorizationFailure" => lasting(
            "the store refuses these credentials, or this machine's address: check `account` and `secret`, and its rules",
        ),
        "AccessDenied" | "AuthorizationPermissionMismatch" => denied(
            "permission denied: the credentials must be allowed to list, read and write objects. If a bucket \
             policy requires encryption, set `server_side_encryption`",
        ),
        "NoSuchBucket" | "ContainerNotFound" => {
            lasting("there is no such bucket: make it, or correct `address`")
        }
        "PermanentRedirect"
        | "AuthorizationHeaderMalformed"
        | "IllegalLocationConstraintException" => {
            let region = between(text, "<Region>", "</Region>");
            let region = region.map(|region| format!(": set `region = \"{region}\"`"));
            lasting(&format!("the bucket is in another region{}", region.unwrap_or_default()))
        }
        _ if status.starts_with("401") => lasting("the store does not accept the credentials"),
        // A 404 without a known error code does not prove that the object is missing.
        _ if status.starts_with("404") => Trouble::new(
            Cause::Soon,
            format!(
                "it answers `{status}` and says nothing about the object: is `endpoint` that of the store?"
            ),
        ),
        _ => {
            let more = [code, message].into_iter().filter(|part| !part.is_empty());
            let more: String = more.map(|part| format!(", {part}")).collect();
            let trouble = Trouble::new(Cause::Soon, format!("it answers `{status}`{more}"));
            match status.get(..3) {
                Some("400") if code == "RequestTimeout" => trouble,
                Some("400" | "501") => trouble.with(Refusal::BadRequest),
                Some("403" | "405") => trouble.with(Refusal::Denied(status.to_owned())),
                _ => trouble,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: &str, body: &str) -> Trouble {
        answered(&format!(
            "Generic S3 error: Error performing GET http://a/b in 1ms - \
             Server returned non-2xx status code: {status}: {body}"
        ))
    }

    #[test]
    fn only_a_store_that_says_so_has_no_such_object() {
        let missing = "<Error><Code>NoSuchKey</Code><Message>No such key</Message></Error>";
        assert_eq!(answer("404 Not Found", missing).cause, Cause::Missing);
        assert_eq!(answer("404 Not Found", "<Code>NoSuchBucket</Code>").cause, Cause::Lasting);
        assert_eq!(answer("404 Not Found", "<html>nginx</html>").cause, Cause::Soon);
        assert_eq!(answer("404 Not Found", "").cause, Cause::Soon);
    }

    #[test]
    fn what_somebody_has_to_change_is_told() {
        for (status, body, expected) in [
            (
                "403 Forbidden",
                "<Code>RequestTimeTooSkewed</Code><ServerTime>2026-12-24T04:00:00Z</ServerTime>",
                "there it is 2026-12-24T04:00:00Z",
            ),
            (
                "501 Not Implemented",
                "<Code>NotImplemented</Code><Message>Server side encryption specified</Message>",
                "`server_side_encryption`",
            ),
            ("400 Bad Request", "<Code>ExpiredToken</Code>", "`secret_file`"),
            ("403 Forbidden", "<Code>SignatureDoesNotMatch</Code>", "not the one of `account`"),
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
            let trouble = answer(status, body);
            assert_eq!(trouble.cause, Cause::Lasting, "{body}");
            assert!(trouble.why.contains(expected), "{}", trouble.why);
        }
        let busy =
            answer("503 Service Unavailable", "<Code>SlowDown</Code><Message>Slower</Message>");
        assert_eq!(busy.cause, Cause::Soon);
        assert_eq!(busy.why, "it answers `503 Service Unavailable`, SlowDown, Slower");
    }
}
