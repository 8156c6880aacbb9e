//! A repository in S3-compatible storage, which the standard `AWS_*` variables configure.

use super::store::{Store, Stored};
use crate::runtime::tls::ciphers::default_provider;
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// How long one request may take. A file with the largest key has 512 MiB.
const REQUEST_TIMEOUT: &str = "10m";

/// How long a failed request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest pause between two attempts.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3);

/// S3 has no standard error for a full bucket. These are the error texts of Ceph, MinIO and Garage.
const FULL: [&str; 3] = ["QuotaExceeded", "507 Insufficient Storage", "quota is reached"];

/// A prefix in a bucket.
pub struct S3 {
    bucket: AmazonS3,
    /// The prefix, which is empty or ends with a slash.
    prefix: String,
    runtime: Runtime,
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &(dyn Error + 'static)), |&error| error.source())
}

fn failed(error: object_store::Error) -> io::Error {
    // The library's message leaves out the cause, such as a refused connection.
    let (text, cause) = (error.to_string(), causes(&error).last().map(ToString::to_string).unwrap_or_default());
    let kind = match error {
        object_store::Error::NotFound { .. } => ErrorKind::NotFound,
        _ if FULL.iter().any(|words| cause.contains(words)) => ErrorKind::StorageFull,
        _ if text.contains("AccessDenied") => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

fn is_broken_connection(error: &object_store::Error) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<HttpError>())
        .any(|http| http.kind() != HttpErrorKind::Unknown)
}

impl S3 {
    /// Opens `bucket/prefix`.
    pub fn open(place: &str) -> io::Result<S3> {
        let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
        let prefix = Path::parse(prefix).map_err(io::Error::other)?.to_string();
        // This fails only if a provider is installed already.
        let _ = default_provider().install_default();
        let backoff = BackoffConfig { max_backoff: RETRY_DELAY_MAX, ..BackoffConfig::default() };
        let builder = configure(bucket)
            .map_err(io::Error::other)?
            .with_config(Key::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            .with_retry(RetryConfig { retry_timeout: RETRY_TIMEOUT, max_retries: usize::MAX, backoff });
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(S3 {
            bucket: builder.build().map_err(failed)?,
            prefix: if prefix.is_empty() { prefix } else { prefix + "/" },
            runtime,
        })
    }

    /// Sends an idempotent request. The library retries most failures, but not a connection that breaks during a
    /// listing or a deletion.
    fn send<T>(&self, request: impl AsyncFn() -> object_store::Result<T>) -> io::Result<T> {
        let started = Instant::now();
        loop {
            match self.runtime.block_on(request()) {
                Err(error) if is_broken_connection(&error) && started.elapsed() < RETRY_TIMEOUT => {
                    std::thread::sleep(RETRY_DELAY_MAX);
                }
                result => return result.map_err(failed),
            }
        }
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(io::Error::other)
    }
}

impl Store for S3 {
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        let path = self.path(name)?;
        let bytes = self.send(async || {
            let object = self.bucket.get(&path).await?;
            if object.meta.size > bytes_max { Ok(None) } else { object.bytes().await.map(Some) }
        })?;
        let too_long = || format!("it continues beyond offset {bytes_max}, where it should end");
        bytes.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, too_long()))
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let path = self.path(name)?;
        self.send(async || self.bucket.put(&path, bytes.clone().into()).await).map(drop)
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>> {
        let path = self.path(folder)?;
        let entry = |object: object_store::ObjectMeta| {
            let name = object.location.as_ref().strip_prefix(&self.prefix).unwrap_or_default().to_owned();
            (name, Stored { bytes: object.size, modified_ms: object.last_modified.timestamp_millis().unsigned_abs() })
        };
        self.send(async || self.bucket.list(Some(&path)).map_ok(entry).try_collect().await)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        match self.send(async || self.bucket.delete(&path).await) {
            // Some servers report a missing file inside the response to a bulk deletion.
            Err(error) if error.kind() == ErrorKind::NotFound || error.to_string().contains("NoSuchKey") => Ok(()),
            deleted => deleted,
        }
    }
}

/// Configures a bucket from the environment. It checks the variables and the bucket's name, because the S3 library
/// panics if they make an invalid URL or header. No error quotes a variable's value, because it may be a secret.
fn configure(bucket: &str) -> Result<AmazonS3Builder, String> {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            let checked = value.to_str().ok_or("is not valid UTF-8").and_then(|value| check_variable(key, value));
            checked.map_err(|problem| format!("the variable {name} {problem}"))?;
        }
    }
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
    let has_endpoint = [Key::Endpoint, Key::S3Endpoint].iter().any(|key| builder.get_config_value(key).is_some());
    // Without an endpoint, the bucket and the region can become part of a host name.
    let fits_host = |name: &str| has_endpoint || (!name.contains(['/', '@']) && is_url(&format!("https://{name}.s3")));
    if bucket.is_empty() || !is_url(&format!("https://s3/{bucket}")) || !fits_host(bucket) {
        return Err("the bucket's name is not valid; write s3://bucket/prefix".to_owned());
    }
    if builder.get_config_value(&Key::Region).is_some_and(|region| !fits_host(&region)) {
        return Err("AWS_REGION or AWS_DEFAULT_REGION must name a region, such as us-east-1".to_owned());
    }
    Ok(builder)
}

fn check_variable(key: Key, value: &str) -> Result<(), &'static str> {
    match key {
        Key::Client(ClientConfigKey::ProxyCaCertificate) => Ok(()),
        _ if value.contains(char::is_control) => Err("contains a line break or another control character; remove it"),
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint if !is_url(value) => {
            Err("must be a URL such as https://host:port")
        }
        Key::ContainerCredentialsFullUri | Key::ContainerCredentialsRelativeUri
            if !value.is_empty() && value.parse::<hyper::Uri>().is_err() =>
        {
            Err("is not a valid URI")
        }
        _ => Ok(()),
    }
}

/// Whether both parsers that the library uses accept a URL, and a path can be appended to it.
fn is_url(text: &str) -> bool {
    text.parse::<hyper::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        && reqwest::Url::parse(text).is_ok()
        && !text.contains(['?', '#'])
}
