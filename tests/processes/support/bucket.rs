//! A small S3 server on the loopback interface, which keeps its objects in memory and can refuse requests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, RwLock, RwLockWriteGuard};
use std::time::Duration;

/// The contents of the bucket, and the faults that it injects.
#[derive(Default)]
pub(crate) struct State {
    /// The objects by key.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the open multipart uploads, by key and number.
    pub uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
    /// Number of multipart uploads that were begun.
    pub uploads_begun: usize,
    /// The names of all request headers so far, in lower case.
    pub headers: BTreeSet<String>,
    /// The key and the size of the response of each request that has read an object.
    pub reads: Vec<(String, usize)>,
    /// The bytes of the bodies of requests and responses, by access key.
    pub moved: BTreeMap<String, usize>,
    /// How long a request with more than 100 kB takes, as on a slow link.
    pub large_body_delay: Duration,
    /// How many of the next such requests get no response.
    pub unanswered: usize,
    /// How many of the next conditional requests end with a reset. Every second one is applied first.
    pub conditional_resets: usize,
    /// Whether parts of multipart uploads are refused.
    pub refuses_parts: bool,
    /// Whether uploads without a checksum are refused, as with Object Lock.
    pub requires_checksums: bool,
    /// Whether the response to a delete reports an error for a key that was not in the request.
    pub misreports_deletes: bool,
}

/// The server. It runs until the test process ends.
pub(crate) struct Bucket {
    address: SocketAddr,
    state: Arc<RwLock<State>>,
}

struct Request {
    method: String,
    key: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl Bucket {
    /// Starts a server with one empty bucket, named `bucket`.
    #[must_use]
    pub(crate) fn start() -> Bucket {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let bucket =
            Bucket { address: listener.local_addr().expect("it is bound"), state: Arc::default() };
        let state = Arc::clone(&bucket.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        bucket
    }

    /// The URL of the server.
    #[must_use]
    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Locks the state.
    pub(crate) fn state(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no request has panicked")
    }
}

/// Answers one request and closes the connection.
fn serve(mut stream: &TcpStream, state: &RwLock<State>) -> io::Result<()> {
    let request = read_request(stream)?;
    let (received, delay) =
        (request.body.len(), state.read().expect("no request has panicked").large_body_delay);
    if received > 100_000 {
        let mut locked = state.write().expect("no request has panicked");
        if locked.unanswered > 0 {
            locked.unanswered -= 1;
            drop(locked);
            return stream.read(&mut [0]).map(drop);
        }
        drop(locked);
        #[expect(clippy::disallowed_methods, reason = "the link is slow in real time")]
        std::thread::sleep(delay);
    }
    let mut locked = state.write().expect("no request has panicked");
    if locked.conditional_resets > 0 && request.headers.contains_key("if-none-match") {
        locked.conditional_resets -= 1;
        if locked.conditional_resets.is_multiple_of(2) {
            locked.respond(request);
        }
        return reset_on_close(stream);
    }
    drop(locked);
    let access_key = request
        .headers
        .get("authorization")
        .and_then(|header| Some(header.split_once("Credential=")?.1.split_once('/')?.0.to_owned()));
    let range = request.headers.get("range").and_then(|range| {
        let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
        Some((first.parse::<usize>().ok()?, last.parse::<usize>().ok()?))
    });
    let checksum = request.headers.get("x-amz-checksum-sha256");
    let mut extra =
        checksum.map_or_else(String::new, |sum| format!("x-amz-checksum-sha256: {sum}\r\n"));
    let read_key =
        (request.method == "GET" && request.query.is_empty()).then(|| request.key.clone());
    let (mut status, mut body) = state.write().expect("no request has panicked").respond(request);
    if let (200, Some((first, last))) = (status, range) {
        let last = last.min(body.len() - 1);
        extra = format!("Content-Range: bytes {first}-{last}/{}\r\n", body.len());
        (status, body) = (206, body[first..=last].to_vec());
    }
    let mut state = state.write().expect("no request has panicked");
    state.reads.extend(read_key.map(|key| (key, body.len())));
    *state.moved.entry(access_key.unwrap_or_default()).or_default() += received + body.len();
    drop(state);
    write!(
        stream,
        "HTTP/1.1 {status} -\r\nConnection: close\r\nETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
         {extra}Content-Length: {}\r\n\r\n",
        body.len()
    )?;
    stream.write_all(&body)
}

fn reset_on_close(stream: &TcpStream) -> io::Result<()> {
    let (linger, socket) = (libc::linger { l_onoff: 1, l_linger: 0 }, stream.as_raw_fd());
    let size = libc::socklen_t::try_from(size_of_val(&linger)).expect("two numbers");
    // SAFETY: the socket is open, and `linger` has `size` readable bytes.
    let set = unsafe {
        libc::setsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_LINGER,
            (&raw const linger).cast(),
            size,
        )
    };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn read_request(stream: &TcpStream) -> io::Result<Request> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let lines: Vec<String> = lines.collect();
    let mut words = lines.first().ok_or(io::ErrorKind::UnexpectedEof)?.split(' ');
    let method = words.next().unwrap_or_default().to_owned();
    let url = words.next().unwrap_or_default().replace("%2F", "/");
    let (path, query) = url.split_once('?').unwrap_or((&url, ""));
    let query = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let query = query.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let headers = lines.iter().skip(1).filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, _> =
        headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let mut body =
        vec![0; headers.get("content-length").and_then(|it| it.parse().ok()).unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let key = path.strip_prefix("/bucket/").unwrap_or_default().to_owned();
    Ok(Request { method, key, query, headers, body })
}

impl State {
    fn respond(&mut self, request: Request) -> (u16, Vec<u8>) {
        let Request { method, key, query, headers, body } = request;
        self.headers.extend(headers.keys().cloned());
        let has = |name: &str| query.contains_key(name);
        let (status, text) = match method.as_str() {
            "GET" if has("list-type") => (200, self.list(&query)),
            "GET" => {
                return self.objects.get(&key).map_or((404, Vec::new()), |it| (200, it.clone()));
            }
            "PUT" if self.requires_checksums && !headers.contains_key("x-amz-checksum-sha256") => {
                (400, "Content-MD5 OR x-amz-checksum- HTTP header is required".to_owned())
            }
            "PUT" if has("uploadId") && self.refuses_parts => (403, String::new()),
            "PUT" if has("uploadId") => {
                let number = query["partNumber"].parse().expect("a number");
                let stored = self.uploads.get_mut(&key).map(|parts| parts.insert(number, body));
                (if stored.is_some() { 200 } else { 404 }, String::new())
            }
            "PUT" if headers.contains_key("if-none-match") && self.objects.contains_key(&key) => {
                (412, String::new())
            }
            "PUT" => {
                self.objects.insert(key, body);
                (200, String::new())
            }
            "POST" if has("uploads") => {
                self.uploads_begun += 1;
                self.uploads.insert(key, BTreeMap::new());
                (200, "<Result><UploadId>1</UploadId></Result>".to_owned())
            }
            "POST" if has("uploadId") => {
                let parts = self.uploads.remove(&key).unwrap_or_default();
                self.objects.insert(key, parts.into_values().collect::<Vec<_>>().concat());
                (200, "<Result><ETag>1</ETag></Result>".to_owned())
            }
            "POST" if has("delete") && self.misreports_deletes => {
                let error = "<Error><Key>other</Key><Code>1</Code><Message>-</Message></Error>";
                (200, format!("<DeleteResult>{error}</DeleteResult>"))
            }
            "POST" if has("delete") => {
                let body = String::from_utf8_lossy(&body);
                let keys = body.split("<Key>").skip(1).filter_map(|rest| rest.split_once("</Key>"));
                let deleted = keys.map(|(key, _)| {
                    self.objects.remove(key);
                    format!("<Deleted><Key>{key}</Key></Deleted>")
                });
                (200, format!("<DeleteResult>{}</DeleteResult>", deleted.collect::<String>()))
            }
            "DELETE" if has("uploadId") => {
                self.uploads.remove(&key);
                (204, String::new())
            }
            _ => (400, String::new()),
        };
        (status, text.into_bytes())
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let option = |name: &str| query.get(name).map_or("", String::as_str);
        let rows = self.objects.iter().filter(|(key, _)| key.as_str() > option("start-after"));
        let rows = rows.filter_map(|(key, object)| {
            let rest = key.strip_prefix(option("prefix"))?;
            Some(match rest.split_once('/').filter(|_| query.contains_key("delimiter")) {
                Some((dir, _)) => {
                    format!("<CommonPrefixes><Prefix>{}{dir}/</Prefix></CommonPrefixes>", option("prefix"))
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    object.len()
                ),
            })
        });
        let rows: String = rows.collect::<BTreeSet<_>>().into_iter().collect();
        format!("<ListBucketResult>{rows}</ListBucketResult>")
    }
}
