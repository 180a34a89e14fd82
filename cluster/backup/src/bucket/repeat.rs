//! Lets the storage library repeat every request whose connection breaks or times out.
//!
//! The library repeats such a request only if it considers it idempotent, which excludes a conditional `PUT`.
//!
//! Invariant: every request to a target may be applied twice. `Target::put_new` recognizes its own object.

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

/// Wraps the clients of another connector.
#[derive(Debug)]
pub(super) struct RepeatingConnector<C>(pub(super) C);

#[derive(Debug)]
struct RepeatingClient(HttpClient);

impl<C: HttpConnector> HttpConnector for RepeatingConnector<C> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RepeatingClient(self.0.connect(options)?)))
    }
}

impl HttpService for RepeatingClient {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            self.0.execute(request).await.map_err(|error| match error.kind() {
                // The library always repeats an error of this kind.
                HttpErrorKind::Interrupted | HttpErrorKind::Timeout => {
                    HttpError::new(HttpErrorKind::Request, error)
                }
                _ => error,
            })
        })
    }
}
