//! The TLS settings of the program's own clients, such as a backup.
//!
//! Unlike `redis-cli`, they verify the server's name also with a CA file. A company's CA signs many servers, and none of the
//! others may receive the password.

use super::ciphers::default_provider;
use super::credentials::{CaCertificates, TlsError, certificates, key, refused};
use super::verify::{AnyCertificate, CaVerifier, NameVerifier};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;

/// The parts of a server's certificate that are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verified {
    /// Nothing at all.
    Nothing,
    /// The signature and the name.
    Name,
}

/// The settings for these files. `identity` holds the paths of a certificate and its key.
pub fn config(
    ca_file: Option<&str>,
    identity: Option<(&str, &str)>,
    verified: Verified,
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = Arc::new(default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().map_err(refused)?;
    let (mut roots, algorithms) = (RootCertStore::empty(), provider.signature_verification_algorithms);
    let builder = match ca_file {
        _ if verified == Verified::Nothing => {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate { algorithms }))
        }
        Some(path) => {
            let certificates = certificates("--cacert", path)?;
            roots.add_parsable_certificates(certificates.iter().cloned());
            let trusted = Arc::new(CaCertificates { roots: Arc::new(roots), certificates });
            let signature = CaVerifier::new(&trusted, &provider, false)?;
            builder.dangerous().with_custom_certificate_verifier(Arc::new(NameVerifier { signature, algorithms }))
        }
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            builder.with_root_certificates(roots)
        }
    };
    Ok(Arc::new(match identity {
        Some((chain, key_file)) => {
            let (chain, key) = (certificates("--cert", chain)?, key("--key", key_file, ("a password for it", ""))?);
            builder.with_client_auth_cert(chain, key).map_err(refused)?
        }
        None => builder.with_no_client_auth(),
    }))
}
