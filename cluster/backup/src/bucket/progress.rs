//! Ends an upload request that makes no progress, so that the storage library repeats it.
//!
//! The library reports no progress. The body is therefore divided into pieces that each begin with a *mark*, one byte
//! in an allocation of its own. The HTTP client shares a mark only while that piece waits for the socket.
//!
//! Invariant: a slow link is not given up. Bytes in the buffers of the kernel or a proxy drain unseen, so the limit
//! doubles after each timeout, and follows the longest silence of the last upload.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, poll_fn};
use hyper::body::{Body as _, Bytes};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::time::timeout;

const PIECE_SIZE: usize = 32 << 10;
/// The bounds of the limit, in checks.
const SILENCE_MIN: u64 = 30;
const SILENCE_MAX: u64 = 240;

/// Creates HTTP clients that check the progress of each request at this interval.
#[derive(Debug)]
pub(super) struct ProgressConnector(pub(super) Duration);

#[derive(Debug)]
struct ProgressClient {
    inner: HttpClient,
    interval: Duration,
    /// The number of checks without progress that ends a request.
    limit: AtomicU64,
}

/// The time without progress of one request, in checks.
struct Silence {
    interval: Duration,
    limit: u64,
    longest: u64,
}

impl HttpConnector for ProgressConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(ProgressClient { inner, interval: self.0, limit: SILENCE_MIN.into() }))
    }
}

impl HttpService for ProgressClient {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let limit = self.limit.load(Ordering::Relaxed);
            let mut silence = Silence { interval: self.interval, limit, longest: 0 };
            let is_upload = request.body().content_length() > PIECE_SIZE;
            let response = self.exchange(request, &mut silence).await;
            if (is_upload && response.is_ok()) || silence.longest >= limit {
                self.limit.store(
                    (2 * silence.longest).clamp(SILENCE_MIN, SILENCE_MAX),
                    Ordering::Relaxed,
                );
            }
            response
        })
    }
}

impl ProgressClient {
    async fn exchange(
        &self,
        mut request: HttpRequest,
        silence: &mut Silence,
    ) -> Result<HttpResponse, HttpError> {
        let pieces = divide(request.body_mut()).await?;
        let position = || pieces.iter().step_by(2).position(|mark| !mark.is_unique());
        let (head, mut body) =
            silence.watch(self.inner.execute(request), position).await??.into_parts();
        // The response is short, but S3 sends spaces for as long as it completes a multipart upload.
        let mut bytes = Vec::new();
        while let Some(frame) =
            silence.watch(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)), || None).await?
        {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(HttpResponse::from_parts(head, bytes.into()))
    }
}

impl Silence {
    /// Waits for `work` for as long as `position` keeps changing.
    async fn watch<T>(
        &mut self,
        work: impl Future<Output = T>,
        position: impl Fn() -> Option<usize>,
    ) -> Result<T, HttpError> {
        let (mut work, mut last, mut checks) = (pin!(work), position(), 0);
        while checks < self.limit {
            if let Ok(output) = timeout(self.interval, &mut work).await {
                return Ok(output);
            }
            let previous = std::mem::replace(&mut last, position());
            checks = if previous == last { checks + 1 } else { 0 };
            self.longest = self.longest.max(checks);
        }
        let what =
            format!("the upload made no progress for {} s", checks * self.interval.as_secs());
        Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(what)))
    }
}

/// Replaces the body of an upload by the same bytes in pieces. Returns each mark, followed by the rest of its piece.
async fn divide(body: &mut HttpRequestBody) -> Result<PutPayload, HttpError> {
    // Other requests have no header with their length, so they must stay in one piece.
    if body.as_bytes().is_some() {
        return Ok(PutPayload::new());
    }
    let mut pieces = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        let bytes = frame?.into_data().unwrap_or_default();
        for piece in bytes.chunks(PIECE_SIZE) {
            pieces.extend([Bytes::copy_from_slice(&piece[..1]), bytes.slice_ref(&piece[1..])]);
        }
    }
    let pieces = PutPayload::from_iter(pieces);
    *body = pieces.clone().into();
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;

    /// A request to a server that accepts the connection, and nothing else.
    fn upload(size: usize) -> (TcpListener, HttpRequest, ClientOptions) {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let request = hyper::Request::put(format!("http://{}/", server.local_addr().unwrap()));
        let request =
            request.header("content-length", size).body(PutPayload::from(vec![7; size]).into());
        let options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        (server, request.unwrap(), options.with_timeout_disabled())
    }

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
    }

    #[test]
    fn unanswered_upload_times_out() {
        let (_server, request, options) = upload(100_000);
        let client = ProgressConnector(Duration::from_millis(1)).connect(&options).unwrap();
        run(async {
            assert_eq!(client.execute(request).await.unwrap_err().kind(), HttpErrorKind::Timeout)
        });
    }

    /// This depends on how the libraries buffer a body.
    #[test]
    fn marks_follow_what_the_server_reads() {
        let (server, mut request, options) = upload(64 << 20);
        let client = ReqwestConnector::default().connect(&options).unwrap();
        run(async {
            let pieces = divide(request.body_mut()).await.unwrap();
            tokio::spawn(async move { client.execute(request).await });
            let reader = tokio::task::spawn_blocking(move || {
                let (mut stream, _) = server.accept().unwrap();
                stream.read_exact(&mut vec![0; 101 * PIECE_SIZE]).unwrap();
                stream
            });
            let mut stream = reader.await.unwrap();
            stream.set_nonblocking(true).unwrap();
            let position = || pieces.iter().step_by(2).position(|mark| !mark.is_unique());
            let advanced = async {
                while position() < Some(100) {
                    // The client holds no mark if the socket has filled up within its last buffered piece.
                    if position().is_none() {
                        let _ = stream.read(&mut vec![0; PIECE_SIZE]);
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            timeout(Duration::from_secs(60), advanced).await.unwrap();
        });
    }
}
