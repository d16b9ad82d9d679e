//! Keeps web pages away from the gRPC port.
//!
//! A browser sends a cross-site POST with a simple content type, or with none, without a preflight
//! request. While the API is open, such a request would run as an administrator's call.

use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, ORIGIN};
use tonic::codegen::http::{HeaderMap, Response, StatusCode};

/// Returns the error response for a request that is not from a gRPC client, or `None` for one that
/// is.
pub(super) fn reject_browser(headers: &HeaderMap) -> Option<Response<Body>> {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let subtype = content_type.and_then(|value| value.strip_prefix("application/grpc"));
    let status = if !subtype.is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';'])) {
        StatusCode::UNSUPPORTED_MEDIA_TYPE
    } else if headers.contains_key(ORIGIN) {
        StatusCode::FORBIDDEN
    } else {
        return None;
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_grpc_without_an_origin_passes() {
        for (content_type, origin, expected) in [
            (Some("application/grpc"), None, None),
            (Some("application/grpc+proto"), None, None),
            (Some("text/plain"), Some("https://example.org"), Some(415)),
            (Some("application/grpc-web"), None, Some(415)),
            (None, None, Some(415)),
            (Some("application/grpc"), Some("null"), Some(403)),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [(CONTENT_TYPE, content_type), (ORIGIN, origin)] {
                if let Some(value) = value {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            let status = reject_browser(&headers).map(|response| response.status().as_u16());
            assert_eq!(status, expected, "{content_type:?} {origin:?}");
        }
    }
}
