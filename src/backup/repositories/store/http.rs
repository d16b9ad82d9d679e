//! The HTTP client for object stores: TLS roots, proxy, request counting, and responses that
//! `object_store` mishandles.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, RANGE};
use reqwest::{Certificate, Client, Method, NoProxy, Proxy, StatusCode};

use super::OpenError;
use crate::repositories::repository::requests::{RequestCounters, RequestKind};
use crate::repositories::write_order::WriteGate;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which an idle HTTP connection is dropped. Object stores close idle connections after
/// about 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Cloud metadata hosts, which bypass the HTTP proxy. They identify the machine by its source
/// address, so a proxied request would return the proxy's credentials.
const METADATA_HOSTS: &str = "169.254.0.0/16,metadata.google.internal";

/// An object store response that calls for a configuration change. `object_store` would report it
/// without the details.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResponseError {
    #[error("the bucket is in another region: set `region = \"{0}\"`")]
    WrongRegion(String),
    #[error("the store responds with a redirect ({0}): correct `region` or `endpoint`")]
    Redirect(u16),
    #[error("the proxy requires authentication: put USER:PASSWORD into `proxy_secret_file`")]
    ProxyAuthentication,
    #[error(
        "the store does not support range requests: its response does not identify the returned \
         byte range"
    )]
    AmbiguousRange,
    #[error("the deletion was refused with HTTP status {0}")]
    DeletionDenied(u16),
}

impl From<ResponseError> for HttpError {
    fn from(error: ResponseError) -> Self {
        Self::new(HttpErrorKind::Unknown, error)
    }
}

/// TLS and proxy settings of an HTTP client.
#[derive(Clone, Default)]
pub(super) struct ClientSettings {
    /// CA certificates that are trusted in addition to the system's.
    pub authorities: Vec<Certificate>,
    pub proxy: Option<Proxy>,
}

impl ClientSettings {
    /// Routes object store requests through the HTTP proxy at `url`, logging in with
    /// `USER:PASSWORD` if given.
    pub fn set_proxy(&mut self, url: &str, login: Option<&str>) -> Result<(), OpenError> {
        let mut proxy = Proxy::all(url).map_err(OpenError::Client)?;
        if let Some(login) = login {
            let login = login.trim_end_matches(['\r', '\n']);
            let (user, password) = login.split_once(':').ok_or(OpenError::ProxyLogin)?;
            proxy = proxy.basic_auth(user, password);
        }
        self.proxy = Some(proxy.no_proxy(NoProxy::from_string(METADATA_HOSTS)));
        Ok(())
    }

    pub fn without_proxy(&self) -> Self {
        Self { proxy: None, ..self.clone() }
    }

    /// A client for `url`, or for the cloud's own HTTPS endpoint if there is none.
    pub fn client(&self, url: Option<&str>) -> Result<Client, OpenError> {
        #[allow(deprecated, reason = "the other provider needs CMake and minutes of build")]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if another part of the process has installed the same provider.
        _ = provider.install_default();
        let builder = || {
            let mut builder = Client::builder()
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .http1_only()
                .user_agent(format!("quorate/{}", quorate_types::version::get()));
            // BUCKET.localhost is loopback (RFC 6761), but many resolvers would ask DNS.
            if let Some(url) = url.and_then(|url| reqwest::Url::parse(url).ok())
                && let Some(host) = url.host_str().filter(|host| host.ends_with(".localhost"))
            {
                builder = builder.resolve(host, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
            }
            match &self.proxy {
                Some(proxy) => builder.proxy(proxy.clone()),
                None => builder,
            }
        };
        if let Ok(client) = builder().tls_certs_merge(self.authorities.clone()).build() {
            return Ok(client);
        }
        // Loading the system's CA certificates fails where there are none, even if TLS is never
        // used.
        let client = builder().tls_certs_only(self.authorities.clone()).build();
        let client = client.map_err(OpenError::Client)?;
        let is_plain = url.is_some_and(|url| url.starts_with("http://"));
        if self.authorities.is_empty() && !is_plain {
            return Err(OpenError::NoCaCertificates);
        }
        Ok(client)
    }
}

/// Gives `object_store` our client in place of one that it would configure from the environment.
#[derive(Debug, Clone)]
pub(super) struct StoreConnector {
    pub client: Client,
    pub requests: Arc<RequestCounters>,
}

impl HttpConnector for StoreConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for StoreConnector {
    fn call<'a, 'f>(
        &'a self,
        mut request: HttpRequest,
    ) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let kind = kind_of(&request);
            self.requests.add(kind, 1);
            let range = header_range(request.headers(), RANGE.as_str(), "bytes=");
            let response = match request.extensions_mut().remove::<HeldBody>() {
                Some(body) => body
                    .send(&self.client, request)
                    .await
                    .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?,
                None => self.client.call(request).await?,
            };
            match (response.status().as_u16(), range) {
                (200, Some(range)) => into_partial(response, range).await,
                (202, _) if matches!(kind, RequestKind::Delete) => check_batch(response).await,
                (status @ (301 | 302 | 303 | 307 | 308), _) => {
                    let region = header(response.headers(), "x-amz-bucket-region");
                    let region = region.map(|region| ResponseError::WrongRegion(region.to_owned()));
                    Err(region.unwrap_or(ResponseError::Redirect(status)).into())
                }
                (407, _) => Err(ResponseError::ProxyAuthentication.into()),
                _ => Ok(response),
            }
        })
    }
}

/// A request body whose last byte waits for a gate. A store discards a request that ends before
/// its `Content-Length`.
#[derive(Clone)]
pub(super) struct HeldBody {
    /// The body that was signed. It is not empty.
    pub content: Bytes,
    pub gate: WriteGate,
}

impl HeldBody {
    async fn send(self, client: &Client, request: HttpRequest) -> reqwest::Result<HttpResponse> {
        let (Self { mut content, gate }, (head, _)) = (self, request.into_parts());
        let last = content.split_off(content.len() - 1);
        let last = stream::once(async move { gate.opened().await.map(|()| last) });
        let body = reqwest::Body::wrap_stream(stream::iter([Ok(content)]).chain(last));
        let request = client.request(head.method, head.uri.to_string()).headers(head.headers);
        let received = request.body(body).send().await?;
        let (status, headers) = (received.status(), received.headers().clone());
        let mut response = HttpResponse::new(received.bytes().await?.into());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

/// Finds a refusal among the HTTP responses that the response to an Azure batch deletion contains.
/// The status is 409 for an immutability policy, a legal hold or a snapshot.
async fn check_batch(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    let status = |line: &str| line.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse::<u16>().ok();
    let text = String::from_utf8_lossy(&body);
    if let Some(denied) = text.lines().filter_map(status).find(|code| matches!(code, 403 | 409)) {
        return Err(ResponseError::DeletionDenied(denied).into());
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

fn kind_of(request: &HttpRequest) -> RequestKind {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    match *request.method() {
        Method::PUT => RequestKind::Put,
        Method::DELETE => RequestKind::Delete,
        Method::POST if query.any(|pair| pair == "comp=batch") => RequestKind::Delete,
        _ if query.any(|pair| matches!(pair, "list-type=2" | "comp=list")) => RequestKind::List,
        _ => RequestKind::Get,
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Parses `FIRST-LAST` after `unit` in a `Range` or `Content-Range` header.
fn header_range(headers: &HeaderMap, name: &str, unit: &str) -> Option<Range<u64>> {
    let range = header(headers, name)?.strip_prefix(unit)?.split('/').next()?;
    let (first, last) = range.split_once('-')?;
    let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    (!range.is_empty()).then_some(range)
}

/// Turns a `200 OK` response to a range request into the `206 Partial Content` that it should have
/// been.
///
/// Some stores send the right bytes with the wrong status. Others ignore the range and send the
/// whole object.
async fn into_partial(
    response: HttpResponse,
    wanted: Range<u64>,
) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    head.status = StatusCode::PARTIAL_CONTENT;
    let length = header(&head.headers, CONTENT_LENGTH.as_str()).and_then(|n| n.parse::<u64>().ok());
    let length = length.ok_or(ResponseError::AmbiguousRange)?;
    let declared = header_range(&head.headers, CONTENT_RANGE.as_str(), "bytes ");
    if declared
        .is_some_and(|range| range.start == wanted.start && range.end - range.start == length)
    {
        return Ok(HttpResponse::from_parts(head, body));
    }
    // A body that is no longer than the range could be either that range or a short object.
    if wanted.start > 0 && length > 0 && length <= wanted.end - wanted.start {
        return Err(ResponseError::AmbiguousRange.into());
    }
    let range = wanted.start..wanted.end.min(length);
    if range.is_empty() {
        head.status = StatusCode::RANGE_NOT_SATISFIABLE;
        return Ok(HttpResponse::from_parts(head, Bytes::new().into()));
    }
    let (mut chunks, mut offset, mut part) = (body.bytes_stream(), 0, Vec::new());
    while offset < range.end {
        let chunk = chunks.next().await.ok_or(ResponseError::AmbiguousRange)??;
        let index = |at: u64| at.saturating_sub(offset).min(chunk.len() as u64) as usize;
        part.extend_from_slice(&chunk[index(range.start)..index(range.end)]);
        offset += chunk.len() as u64;
    }
    let content_range = format!("bytes {}-{}/{length}", range.start, range.end - 1);
    head.headers.insert(CONTENT_RANGE, content_range.parse().expect("the header is ASCII"));
    head.headers.insert(CONTENT_LENGTH, part.len().into());
    Ok(HttpResponse::from_parts(head, part.into()))
}
