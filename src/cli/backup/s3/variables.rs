//! Checks the `AWS_*` variables and the bucket's name. The S3 library panics if they make an invalid URL or header.
//!
//! No error quotes a variable's value, because it may be a secret.

use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};

/// Configures a bucket from the environment.
pub fn configure(bucket: &str) -> Result<AmazonS3Builder, String> {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            let checked = value.to_str().ok_or("is not valid UTF-8").and_then(|value| check(key, value));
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

fn check(key: Key, value: &str) -> Result<(), &'static str> {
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
