//! An in-memory mock of S3 and Google Cloud Storage with fault injection. It implements only the
//! requests that the product makes.
//!
//! It checks signatures and dates like the real services.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_types::calendar;
use quorate_types::hex;
use ring::{digest, hmac};

/// A fault injected into a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Executes the request, then closes the connection without a response.
    AnswerLost,
    /// Responds with this status and error code without executing the request.
    Status(u16, &'static str),
    /// Closes the connection without executing the request.
    Down,
    /// Executes the request and responds after this delay.
    Slow(Duration),
}

/// Contents and behavior of the mock store.
#[derive(Default)]
pub struct MockStoreState {
    /// Objects keyed by `/BUCKET/NAME`.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Fault for the next requests, and how many requests it affects.
    pub next_fault: Option<(Fault, usize)>,
    /// Fault for all requests after those.
    pub permanent_fault: Option<Fault>,
    /// Whether the conditions of conditional writes are ignored. The next field rejects such writes
    /// instead.
    pub conditions_ignored: bool,
    pub conditions_unsupported: bool,
    /// Offset of the store's clock from this machine's, in seconds.
    pub clock_offset_s: i64,
    /// Secret key that clients sign with. Empty for Google Cloud Storage, whose requests are
    /// unsigned here.
    pub secret: String,
    /// Maximum number of names in one page of a listing.
    pub page_size: usize,
    /// Method and path of each request.
    pub requests: Vec<String>,
    /// Hook that can respond instead of the store, before the signature is checked.
    pub intercept: Option<Intercept>,
    /// Hook that modifies the store's responses.
    pub rewrite: Option<Rewrite>,
}

type Intercept = Box<dyn FnMut(&Request) -> Option<MockResponse> + Send>;
type Rewrite = Box<dyn FnMut(&Request, &mut MockResponse) + Send>;

/// A mock object store on a loopback port. It runs until the process exits.
#[derive(Clone)]
pub struct MockStore {
    pub address: SocketAddr,
    state: Arc<Mutex<MockStoreState>>,
}

pub struct Request {
    pub method: String,
    /// Path as sent, for checking the signature.
    pub target: String,
    /// Decoded path. It includes the bucket even in virtual-hosted style.
    pub path: String,
    pub query: Vec<(String, String)>,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

#[derive(Default)]
pub struct MockResponse {
    pub status: u16,
    pub body: Vec<u8>,
    /// Additional header lines, each with its CRLF.
    pub headers: String,
}

pub fn error_response(status: u16, code: &str, more: &str) -> MockResponse {
    let body = format!(
        "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>as ordered</Message>{more}</Error>"
    );
    MockResponse { status, body: body.into_bytes(), ..MockResponse::default() }
}

impl MockStore {
    pub fn intercept(
        &self,
        intercept: impl FnMut(&Request) -> Option<MockResponse> + Send + 'static,
    ) {
        self.state().intercept = Some(Box::new(intercept));
    }

    /// The number of requests whose method and path start like this.
    pub fn count(&self, start: &str) -> usize {
        self.state().requests.iter().filter(|request| request.starts_with(start)).count()
    }

    /// Starts the server. Clients sign with `secret`, as account `tester`.
    pub fn start(secret: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = MockStoreState {
            secret: secret.to_owned(),
            page_size: 1000,
            ..MockStoreState::default()
        };
        let server = Self { address, state: Arc::new(Mutex::new(state)) };
        let shared = server.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let server = shared.clone();
                std::thread::spawn(move || server.serve(connection));
            }
        });
        server
    }

    pub fn state(&self) -> MutexGuard<'_, MockStoreState> {
        self.state.lock().unwrap()
    }

    /// Serves the requests of one connection.
    pub fn serve(&self, connection: impl Read + Write) {
        let mut reader = BufReader::new(connection);
        while let Some(request) = read_request(&mut reader) {
            let (fault, response) = {
                let mut state = self.state();
                state.requests.push(format!("{} {}", request.method, request.path));
                let fault = match &mut state.next_fault {
                    Some((fault, count)) if *count > 0 => {
                        *count -= 1;
                        Some(*fault)
                    }
                    _ => state.permanent_fault,
                };
                let response = match fault {
                    Some(Fault::Down) => return,
                    Some(Fault::Status(status, code)) => error_response(status, code, ""),
                    _ => state.respond_with_hooks(&request),
                };
                (fault, response)
            };
            match fault {
                Some(Fault::AnswerLost) => return,
                Some(Fault::Slow(time)) => std::thread::sleep(time),
                _ => {}
            }
            let head = format!(
                "HTTP/1.1 {} as said\r\nContent-Length: {}\r\nETag: \"e\"\r\n\
                 Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nx-goog-generation: 1\r\n{}\r\n",
                response.status,
                response.body.len(),
                response.headers,
            );
            let connection = reader.get_mut();
            if connection.write_all(&[head.as_bytes(), &response.body].concat()).is_err() {
                return;
            }
        }
    }
}

fn read_request(reader: &mut BufReader<impl Read + Write>) -> Option<Request> {
    let mut line = || {
        let mut line = String::new();
        let length = reader.read_line(&mut line).ok()?;
        (length > 0).then(|| line.trim_end().to_owned())
    };
    let first = line()?;
    let mut parts = first.split(' ');
    let (method, target) = (parts.next()?.to_owned(), parts.next()?);
    // A proxy forwards the URL in absolute form.
    let target =
        target.strip_prefix("http://").map_or(Some(target), |url| url.get(url.find('/')?..))?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pair = |pair: &str| pair.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned()));
    let query = pairs.map(|text| pair(text).unwrap_or((text.to_owned(), String::new()))).collect();
    let (target, mut headers) = (path.to_owned(), BTreeMap::new());
    let mut path = target.replace("%2F", "/").replace("%2D", "-").replace("%2E", ".");
    loop {
        let line = line()?;
        let Some((name, value)) = line.split_once(':') else { break };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    if let Some((bucket, _)) = headers.get("host").and_then(|host| host.split_once(".localhost")) {
        path = format!("/{bucket}{}", path.trim_end_matches('/'));
    }
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    if headers.contains_key("expect") {
        reader.get_mut().write_all(b"HTTP/1.1 100 Continue\r\n\r\n").ok()?;
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some(Request { method, target, path, query, headers, body })
}

/// Computes AWS Signature Version 4.
fn signature(request: &Request, secret: &str, signed: &str, scope: &str) -> String {
    let mut query: Vec<_> = request.query.iter().map(|(k, v)| format!("{k}={v}")).collect();
    query.sort();
    let header = |name: &str| format!("{name}:{}\n", request.headers[name]);
    let headers: String = signed.split(';').map(header).collect();
    let canonical = format!(
        "{}\n{}\n{}\n{headers}\n{signed}\n{}",
        request.method,
        request.target,
        query.join("&"),
        request.headers["x-amz-content-sha256"]
    );
    let hash = hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()));
    let text = format!("AWS4-HMAC-SHA256\n{}\n{scope}\n{hash}", request.headers["x-amz-date"]);
    let sign = |key: &[u8], text: &str| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
    };
    let key =
        scope.split('/').fold(format!("AWS4{secret}").into_bytes(), |key, part| sign(&key, part));
    hex::encode(sign(&key, &text))
}

/// Converts a date such as `20261224T041500Z` to Unix seconds.
fn unix_seconds(date: &str) -> i64 {
    let part = |from: usize, to: usize| date[from..to].parse::<i64>().unwrap();
    let days = calendar::days_since_1970(part(0, 4), part(4, 6), part(6, 8));
    days * 86_400 + part(9, 11) * 3600 + part(11, 13) * 60 + part(13, 15)
}

impl MockStoreState {
    /// Checks the account, date and signature of a request. Returns the error response if one is
    /// wrong.
    fn check_authorization(&self, request: &Request) -> Option<MockResponse> {
        if self.secret.is_empty() {
            return None;
        }
        let Some(authorization) = request.headers.get("authorization") else {
            return Some(error_response(403, "AccessDenied", ""));
        };
        let part = |name: &str| {
            let rest = authorization.split_once(name).unwrap().1;
            rest.split([',', ' ']).next().unwrap()
        };
        let (account, scope) = part("Credential=").split_once('/').unwrap();
        if account != "tester" {
            return Some(error_response(403, "InvalidAccessKeyId", ""));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs();
        let skew = unix_seconds(&request.headers["x-amz-date"]) - now as i64 - self.clock_offset_s;
        if skew.abs() > 900 {
            return Some(error_response(
                403,
                "RequestTimeTooSkewed",
                "<ServerTime>then</ServerTime>",
            ));
        }
        let signed = signature(request, &self.secret, part("SignedHeaders="), scope);
        (signed != part("Signature=")).then(|| error_response(403, "SignatureDoesNotMatch", ""))
    }

    fn respond_with_hooks(&mut self, request: &Request) -> MockResponse {
        let intercepted = self.intercept.as_mut().and_then(|intercept| intercept(request));
        let mut response = intercepted.unwrap_or_else(|| self.respond(request));
        if let Some(rewrite) = &mut self.rewrite {
            rewrite(request, &mut response);
        }
        response
    }

    fn respond(&mut self, request: &Request) -> MockResponse {
        if let Some(refusal) = self.check_authorization(request) {
            return refusal;
        }
        let ok = |body: Vec<u8>| MockResponse { status: 200, body, ..MockResponse::default() };
        match request.method.as_str() {
            // Additional requests that barman-cloud makes. Its upload parts are counted but never
            // read.
            "HEAD" if request.path.matches('/').count() == 1 => ok(Vec::new()),
            "POST" if request.query.iter().any(|(name, _)| name.starts_with("upload")) => {
                ok(b"<Result><UploadId>1</UploadId></Result>".to_vec())
            }
            "PUT" if !request.query.is_empty() => {
                let name = format!("{}?{:?}", request.path, request.query);
                self.objects.insert(name, request.body.clone());
                ok(Vec::new())
            }
            "PUT" => {
                let create = request.headers.contains_key("if-none-match")
                    || request.headers.contains_key("x-goog-if-generation-match");
                if create && self.conditions_unsupported {
                    return error_response(501, "NotImplemented", "");
                }
                if create && !self.conditions_ignored && self.objects.contains_key(&request.path) {
                    return error_response(412, "PreconditionFailed", "");
                }
                self.objects.insert(request.path.clone(), request.body.clone());
                ok(Vec::new())
            }
            "DELETE" => match self.objects.remove(&request.path) {
                None if self.secret.is_empty() => error_response(404, "NoSuchKey", ""),
                _ => MockResponse { status: 204, ..MockResponse::default() },
            },
            "GET" if request.path.matches('/').count() == 1 => ok(self.list(request).into_bytes()),
            "GET" => match (self.objects.get(&request.path), request.headers.get("range")) {
                (None, _) => error_response(404, "NoSuchKey", ""),
                (Some(content), None) => ok(content.clone()),
                (Some(content), Some(range)) => {
                    let (from, to) = range.trim_start_matches("bytes=").split_once('-').unwrap();
                    let (from, to): (usize, usize) = (from.parse().unwrap(), to.parse().unwrap());
                    match content.get(from..content.len().min(to + 1)) {
                        Some(part) if !part.is_empty() => {
                            let (last, all) = (from + part.len() - 1, content.len());
                            let headers = format!("Content-Range: bytes {from}-{last}/{all}\r\n");
                            MockResponse { status: 206, body: part.to_vec(), headers }
                        }
                        _ => error_response(416, "InvalidRange", ""),
                    }
                }
            },
            method => error_response(405, method, ""),
        }
    }

    /// Implements `ListObjectsV2`.
    fn list(&self, request: &Request) -> String {
        let parameter = |key: &str| {
            let found = request.query.iter().find(|(name, _)| name == key);
            found.map_or(String::new(), |(_, value)| value.replace("%2F", "/"))
        };
        let (prefix, delimiter) = (parameter("prefix"), parameter("delimiter"));
        let after = parameter("start-after").max(parameter("continuation-token"));
        let bucket = format!("{}/", request.path);
        let names = self.objects.iter().filter_map(|(path, content)| {
            let name = path.strip_prefix(&bucket)?;
            (name.starts_with(&prefix) && name > after.as_str()).then_some((name, content.len()))
        });
        let (mut text, mut folders, mut last) = (String::new(), BTreeSet::new(), None);
        for (count, (name, length)) in names.enumerate() {
            if count == self.page_size {
                let last: &str = last.unwrap();
                text += &format!(
                    "<IsTruncated>true</IsTruncated><NextContinuationToken>{last}</NextContinuationToken>"
                );
                break;
            }
            last = Some(name);
            match name[prefix.len()..].split_once('/') {
                Some((folder, _)) if !delimiter.is_empty() => {
                    folders.insert(format!("{prefix}{folder}/"));
                }
                _ => {
                    text += &format!(
                        "<Contents><Key>{name}</Key><Size>{length}</Size><ETag>e</ETag>\
                         <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
                    );
                }
            }
        }
        for folder in folders {
            text += &format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>");
        }
        format!("<?xml version=\"1.0\"?><ListBucketResult>{text}</ListBucketResult>")
    }
}
