//! Opens a bucket of S3, Google Cloud Storage or Azure with the provider's environment variables.
//!
//! Invariant: only variables with the provider's prefix are used. Values that become part of a URL or an HTTP header are
//! validated first, because `object_store` panics on invalid ones. No message contains the value of a credential.

mod progress;
mod repeat;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{HttpConnector, ReqwestConnector};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use url::Url;

use self::progress::ProgressConnector;
use self::repeat::RepeatingConnector;
use super::compat::{StoreFailure, store_failure};

/// The library limits each whole request to 30 s. A body above this size may need longer on a slow link,
const LARGE_BODY_SIZE: usize = 64 << 10;
/// and gets this time instead, while it makes progress.
const UPLOAD_TIMEOUT: &str = "30m";

/// The clients of a bucket. It dereferences to the one for reads and small requests.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    requests: Arc<dyn ObjectStore>,
    uploads: Arc<dyn ObjectStore>,
}

impl Bucket {
    /// The client for a request whose body has this size.
    pub(super) fn for_upload(&self, size: usize) -> &Arc<dyn ObjectStore> {
        if size > LARGE_BODY_SIZE { &self.uploads } else { &self.requests }
    }
}

impl std::ops::Deref for Bucket {
    type Target = Arc<dyn ObjectStore>;

    fn deref(&self) -> &Arc<dyn ObjectStore> {
        &self.requests
    }
}

/// Environment variables by name, in upper case.
type Variables = BTreeMap<String, String>;

/// Why a bucket cannot be opened. Messages never contain the value of a variable, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum BucketError {
    #[error(
        "unsupported URL; expected a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. For \
         another S3 server, also set AWS_ENDPOINT_URL"
    )]
    UnsupportedUrl,
    #[error(
        "this host has no CA certificates to verify the server with; install the package ca-certificates, or \
         set SSL_CERT_FILE to a file of certificates"
    )]
    NoCertificates,
    #[error("credentials belong in the {prefix}* environment variables, not in the URL")]
    Password { prefix: &'static str },
    #[error(
        "invalid bucket name: expected letters, digits, `.`, `-` and `_`. The address of an S3 server belongs \
         in AWS_ENDPOINT_URL"
    )]
    Name,
    #[error("invalid {name}: {source}")]
    Variable { name: String, source: ValueError },
    #[error("{name} is not encrypted; use https://, or set {allow}=true")]
    Unencrypted { name: &'static str, allow: String },
    #[error("{}", describe(.0))]
    Store(object_store::Error),
}

/// Why the value of an environment variable is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValueError {
    #[error("cannot read its file: {0}")]
    File(std::io::Error),
    #[error("in its file, {0}")]
    InFile(Box<ValueError>),
    #[error("expected letters, digits, `.`, `-` and `_`")]
    HostName,
    #[error("expected a service account key in JSON")]
    ServiceAccount,
    #[error("gcs_base_url: {0}")]
    BaseUrl(Box<ValueError>),
    #[error("the value contains a line break or another character that is not printable ASCII")]
    Unprintable,
    #[error("expected a URL such as https://HOST or http://HOST:PORT")]
    Url,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Provider {
    Amazon,
    Google,
    Azure,
}

impl Provider {
    fn of(url: &Url) -> Result<Provider, BucketError> {
        match ObjectStoreScheme::parse(url) {
            Ok((ObjectStoreScheme::AmazonS3, _)) => Ok(Provider::Amazon),
            Ok((ObjectStoreScheme::GoogleCloudStorage, _)) => Ok(Provider::Google),
            Ok((ObjectStoreScheme::MicrosoftAzure, _)) => Ok(Provider::Azure),
            _ => Err(BucketError::UnsupportedUrl),
        }
    }

    fn prefix(self) -> &'static str {
        match self {
            Provider::Amazon => "AWS_",
            Provider::Google => "GOOGLE_",
            Provider::Azure => "AZURE_",
        }
    }

    /// Whether the variable is an option of this provider's client.
    fn has_option(self, name: &str) -> bool {
        let key = name.to_ascii_lowercase();
        // Azure's hosts set these without the prefix.
        let is_of_host =
            self == Provider::Azure && ["IDENTITY_ENDPOINT", "MSI_ENDPOINT"].contains(&name);
        (name.starts_with(self.prefix()) || is_of_host)
            && match self {
                Provider::Amazon => key.parse::<AmazonS3ConfigKey>().is_ok(),
                Provider::Google => key.parse::<GoogleConfigKey>().is_ok(),
                Provider::Azure => key.parse::<AzureConfigKey>().is_ok(),
            }
    }

    /// Variables that the library reads by itself.
    fn implicit_variables(self) -> &'static [&'static str] {
        match self {
            Provider::Amazon => &[],
            Provider::Google => &["GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"],
            Provider::Azure => &["AZURITE_BLOB_STORAGE_URL", "IDENTITY_HEADER"],
        }
    }
}

/// The objects below the URL's path. Sends no request.
///
/// # Errors
/// What is wrong with the URL or the environment.
pub(super) fn open(url: &Url) -> Result<Bucket, BucketError> {
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?.to_ascii_uppercase(), value.to_string_lossy().into_owned()))
    });
    let provider = Provider::of(url)?;
    let mut options = options(provider, url, &environment.collect())?;
    let (_, root) = ObjectStoreScheme::parse(url).map_err(|_| BucketError::UnsupportedUrl)?;
    let requests = client(provider, url, &mut options)?;
    let requests: Arc<dyn ObjectStore> = Arc::new(PrefixStore::new(requests, root.clone()));
    // A timeout that the user has set applies to all requests.
    if options.insert(format!("{}TIMEOUT", provider.prefix()), UPLOAD_TIMEOUT.to_owned()).is_some()
    {
        return Ok(Bucket { uploads: Arc::clone(&requests), requests });
    }
    let connector = ProgressConnector(Duration::from_secs(1));
    let uploads = build(provider, url, &options, connector).map_err(BucketError::Store)?;
    Ok(Bucket { requests, uploads: Arc::new(PrefixStore::new(uploads, root)) })
}

/// Only the number of attempts is limited. By default, the library repeats nothing from 180 s after a request began,
/// which an upload on a slow link exceeds in its first attempt.
fn retry_config() -> RetryConfig {
    RetryConfig { retry_timeout: Duration::MAX, ..RetryConfig::default() }
}

fn build(
    provider: Provider,
    url: &Url,
    options: &Variables,
    connector: impl HttpConnector,
) -> object_store::Result<Box<dyn ObjectStore>> {
    let connector = RepeatingConnector(connector);
    // The builders have the same methods, but no common trait.
    macro_rules! build {
        ($builder:ty) => {{
            let mut builder = <$builder>::new().with_url(url.as_str()).with_retry(retry_config());
            for (name, value) in options {
                builder = builder.with_config(name.to_ascii_lowercase().parse()?, value);
            }
            Box::new(builder.with_http_connector(connector).build()?)
        }};
    }
    Ok(match provider {
        Provider::Amazon => build!(AmazonS3Builder),
        Provider::Google => build!(GoogleCloudStorageBuilder),
        Provider::Azure => build!(MicrosoftAzureBuilder),
    })
}

fn client(
    provider: Provider,
    url: &Url,
    options: &mut Variables,
) -> Result<Box<dyn ObjectStore>, BucketError> {
    let lacks_certificates = |error: &object_store::Error| {
        store_failure(&describe(error)) == Some(StoreFailure::NoCertificates)
    };
    let mut opened = build(provider, url, options, ReqwestConnector::default());
    if opened.as_ref().is_err_and(lacks_certificates) && plain_endpoint(options).is_some() {
        options
            .insert(format!("{}DISABLE_SYSTEM_CERTIFICATES", provider.prefix()), "true".to_owned());
        opened = build(provider, url, options, ReqwestConnector::default());
    }
    match opened {
        Ok(opened) => Ok(opened),
        Err(error) if lacks_certificates(&error) => Err(BucketError::NoCertificates),
        Err(error) => Err(BucketError::Store(error)),
    }
}

/// The message of an error and of its causes, which contain the server's response, on one line.
pub(super) fn describe(error: &dyn std::error::Error) -> String {
    let (mut text, mut next) = (error.to_string(), error.source());
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    if store_failure(&text) == Some(StoreFailure::ChecksumRequired) {
        text.push_str(". For a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256");
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The validated options of the client. Whitespace around values is dropped: secrets often end with a line break.
fn options(
    provider: Provider,
    url: &Url,
    environment: &Variables,
) -> Result<Variables, BucketError> {
    if url.password().is_some() {
        return Err(BucketError::Password { prefix: provider.prefix() });
    }
    if url.scheme() != "https"
        && (url.port().is_some() || !url.host_str().is_some_and(is_host_name))
    {
        return Err(BucketError::Name);
    }
    let own = environment.iter().filter(|(name, _)| provider.has_option(name));
    let options: Variables =
        own.map(|(name, value)| (name.clone(), value.trim().to_owned())).collect();
    let implicit =
        provider.implicit_variables().iter().filter_map(|name| environment.get_key_value(*name));
    for (name, value) in options.iter().chain(implicit) {
        check_variable(name, value)
            .map_err(|source| BucketError::Variable { name: name.clone(), source })?;
    }
    let allow = format!("{}ALLOW_HTTP", provider.prefix());
    match plain_endpoint(&options) {
        Some(name)
            if !options.contains_key(&allow)
                && !options.contains_key("AZURE_STORAGE_USE_EMULATOR") =>
        {
            Err(BucketError::Unencrypted { name, allow })
        }
        _ => Ok(options),
    }
}

/// The variable that names the storage server, if its URL begins with `http://`.
fn plain_endpoint(options: &Variables) -> Option<&'static str> {
    let names = [
        "AWS_ENDPOINT_URL_S3",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT",
        "GOOGLE_BASE_URL",
        "AZURE_STORAGE_ENDPOINT",
        "AZURE_ENDPOINT",
    ];
    let name = names.into_iter().find(|name| options.contains_key(*name))?;
    options[name].starts_with("http://").then_some(name)
}

fn check_variable(name: &str, value: &str) -> Result<(), ValueError> {
    let ends_with = |endings: &[&str]| endings.iter().any(|ending| name.ends_with(ending));
    let read = || {
        std::fs::File::open(value)
            .and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX))
            .map_err(ValueError::File)
    };
    match name {
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE" => {
            check_header(&read()?).map_err(|why| ValueError::InFile(Box::new(why)))
        }
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI" => check_url(&format!("http://localhost{value}")),
        "GOOGLE_SERVICE_ACCOUNT" | "GOOGLE_SERVICE_ACCOUNT_PATH" => check_service_account(&read()?),
        "GOOGLE_SERVICE_ACCOUNT_KEY" => check_service_account(value),
        _ if name.starts_with("GCE_") => check_url(&format!("http://{value}")),
        // Switches, files, and values that only the library parses.
        _ if ends_with(&[
            "USE_FABRIC_ENDPOINT",
            "_FILE",
            "_CREDENTIALS",
            "_SECRET",
            "SECRET_ACCESS_KEY",
        ]) =>
        {
            Ok(())
        }
        _ if name.contains("_PROXY_") => Ok(()),
        _ if name.contains("_ENDPOINT") || ends_with(&["_URL", "_URI", "AUTHORITY_HOST"]) => {
            check_url(value)
        }
        _ if ends_with(&["_REGION", "ACCOUNT_NAME", "TENANT_ID", "AUTHORITY_ID"])
            && !is_host_name(value) =>
        {
            Err(ValueError::HostName)
        }
        _ => check_header(value),
    }
}

fn check_service_account(json: &str) -> Result<(), ValueError> {
    let account: serde_json::Value =
        serde_json::from_str(json).map_err(|_| ValueError::ServiceAccount)?;
    let url = account["gcs_base_url"].as_str();
    url.map_or(Ok(()), check_url).map_err(|why| ValueError::BaseUrl(Box::new(why)))
}

fn check_header(value: &str) -> Result<(), ValueError> {
    match value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        true => Ok(()),
        false => Err(ValueError::Unprintable),
    }
}

/// The library parses a URL with both parsers.
fn check_url(text: &str) -> Result<(), ValueError> {
    let is_valid = Url::parse(text).is_ok_and(|url| ["http", "https"].contains(&url.scheme()))
        && text
            .parse::<hyper::Uri>()
            .is_ok_and(|uri| uri.scheme().is_some() && uri.host().is_some());
    match is_valid {
        true => Ok(()),
        false => Err(ValueError::Url),
    }
}

fn is_host_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        && check_url(&format!("https://{text}.invalid")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_of(url: &str, variables: &[(&str, &str)]) -> Result<Variables, BucketError> {
        let url = Url::parse(url).unwrap();
        let variables =
            variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        options(Provider::of(&url)?, &url, &variables.collect())
    }

    #[test]
    fn bucket_uses_only_its_providers_variables() {
        let all = [
            ("TOKEN", "x"),
            ("TIMEOUT", "300"),
            ("ENDPOINT", "x"),
            ("AWS_PAGER", "\n"),
            ("AWS_ACCESS_KEY_ID", "key\n"),
            ("GOOGLE_BEARER_TOKEN", "t"),
            ("AZURE_CLIENT_ID", "c"),
        ];
        let used = |url| options_of(url, &all).unwrap().into_iter().collect::<Vec<_>>();
        assert_eq!(used("s3://b/p"), [("AWS_ACCESS_KEY_ID".to_owned(), "key".to_owned())]);
        assert_eq!(used("gs://b/p"), [("GOOGLE_BEARER_TOKEN".to_owned(), "t".to_owned())]);
        assert_eq!(used("az://b/p"), [("AZURE_CLIENT_ID".to_owned(), "c".to_owned())]);
    }

    #[test]
    fn every_provider_has_the_option_for_the_upload_timeout() {
        for provider in [Provider::Amazon, Provider::Google, Provider::Azure] {
            assert!(provider.has_option(&format!("{}TIMEOUT", provider.prefix())), "{provider:?}");
        }
    }

    #[test]
    fn invalid_values_are_named_and_not_shown() {
        for (url, name, value) in [
            ("s3://b", "AWS_ACCESS_KEY_ID", "hid\nden"),
            ("s3://b", "AWS_SESSION_TOKEN", "hid\u{200b}den"),
            ("s3://b", "AWS_REGION", "us east"),
            ("s3://b", "AWS_ENDPOINT_URL", "localhost:9000"),
            ("s3://b", "AWS_ENDPOINT_URL", "https://localhost:99999"),
            ("s3://b", "AWS_ENDPOINT_URL", "https:/localhost"),
            ("s3://b", "AWS_ENDPOINT_URL", "http://localhost"),
            ("s3://b", "AWS_ENDPOINT_URL_S3", ""),
            ("s3://b", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/a b"),
            ("gs://b", "GOOGLE_SERVICE_ACCOUNT_KEY", r#"{"gcs_base_url":"localhost:1"}"#),
            ("gs://b", "GCE_METADATA_HOST", "localhost\n"),
            ("az://b", "AZURE_STORAGE_ACCOUNT_NAME", "a{b"),
            ("az://b", "AZURE_STORAGE_ENDPOINT", "localhost:1"),
            ("az://b", "AZURE_STORAGE_TOKEN", "hid\rden"),
        ] {
            let refusal = options_of(url, &[(name, value)]).unwrap_err().to_string();
            assert!(refusal.contains(name) && !refusal.contains("hid"), "{name}: {refusal}");
        }
    }

    #[test]
    fn urls_without_a_bucket_are_refused() {
        for url in
            ["memory:///", "s3:///b", "ftp://h/b", "http://h/b", "s3://h:9000/b", "s3://k:s@b"]
        {
            assert!(options_of(url, &[]).is_err(), "{url}");
        }
    }
}
