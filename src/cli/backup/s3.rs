//! A repository in S3-compatible storage, which the standard `AWS_*` variables configure.

use super::store::{Store, Stored};
use crate::runtime::tls::ciphers::default_provider;
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// How long one request may take. A file with the largest key has 512 MiB.
const REQUEST_TIMEOUT: &str = "10m";

/// How long a failed request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// A prefix in a bucket.
pub struct S3 {
    bucket: AmazonS3,
    /// Empty, or ending with a slash.
    prefix: String,
    runtime: Runtime,
}

/// The library's message leaves out the cause, such as a refused connection.
fn failed(error: object_store::Error) -> io::Error {
    let cause = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
    let (text, cause) = (error.to_string(), cause.map(ToString::to_string).unwrap_or_default());
    io::Error::other(if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

impl S3 {
    /// Opens `bucket/prefix`.
    pub fn open(place: &str) -> io::Result<S3> {
        let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
        let prefix = Path::parse(prefix).map_err(io::Error::other)?.to_string();
        // This fails only if a provider is installed already.
        let _ = default_provider().install_default();
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
            .with_retry(RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() });
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(S3 {
            bucket: builder.build().map_err(failed)?,
            prefix: if prefix.is_empty() { prefix } else { prefix + "/" },
            runtime,
        })
    }

    fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(io::Error::other)
    }
}

impl Store for S3 {
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        let object = self.runtime.block_on(self.bucket.get(&self.path(name)?)).map_err(failed)?;
        if object.meta.size > bytes_max {
            return Err(io::Error::other(format!("it continues beyond offset {bytes_max}, where it should end")));
        }
        self.runtime.block_on(object.bytes()).map_err(failed)
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.runtime.block_on(self.bucket.put(&self.path(name)?, bytes.into())).map(drop).map_err(failed)
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>> {
        let listing = self.bucket.list(Some(&self.path(folder)?)).map_ok(|object| {
            let name = object.location.as_ref().strip_prefix(&self.prefix).unwrap_or_default().to_owned();
            (name, Stored { bytes: object.size, modified_ms: object.last_modified.timestamp_millis().unsigned_abs() })
        });
        self.runtime.block_on(listing.try_collect()).map_err(failed)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        match self.runtime.block_on(self.bucket.delete(&self.path(name)?)) {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(failed),
        }
    }
}
