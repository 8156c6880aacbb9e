//! Explains why rustls cannot use a key or certificate that OpenSSL accepts, and which `openssl` command fixes it.
//!
//! Each command comes last in its message, after `run: `, so that it can be copied. `compat-tests/node/tls_files.rs`
//! runs them.

use rustls::{CertificateError, Error, OtherError};
use std::io;

/// The key types that rustls can sign with.
const SUPPORTED_KEYS: &str = "RSA with 2048, 3072 or 4096 bits, ECDSA on P-256 or P-384, and Ed25519";

/// Quotes a path for a shell.
fn quoted(path: &str) -> String {
    format!("'{}'", path.replace('\'', r"'\''"))
}

/// Recommends signing a certificate again, as version 3 with SHA-256, keeping its subject, key and extensions.
fn sign_again(certificate: &str, key: &str) -> String {
    format!(
        "to sign it again with your CA (ca.crt and ca.key), run: openssl x509 -x509toreq -copy_extensions copy -in {} \
         -signkey {} -out new.csr && echo basicConstraints=CA:FALSE | openssl x509 -req -copy_extensions copy -in new.csr \
         -CA ca.crt -CAkey ca.key -CAcreateserial -sha256 -days 365 -extfile /dev/stdin -out new.crt",
        quoted(certificate),
        quoted(key)
    )
}

/// Explains an X.509 version 1 certificate, given the paths of the certificate and its key.
pub(super) fn version_1(certificate: &str, key: &str) -> String {
    format!("the certificate is X.509 version 1, but version 3 is required; {}", sign_again(certificate, key))
}

/// Explains a file from which no certificate can be read.
pub(super) const NO_CERTIFICATE: &str = "it holds no certificate in PEM, or a damaged one; each certificate must begin \
    with the line -----BEGIN CERTIFICATE-----; `openssl x509` converts other formats";

/// Explains a file from which no private key can be read.
pub(super) fn no_key(path: &str) -> String {
    format!(
        "it holds no private key in an accepted format, which is PEM with PKCS#8, PKCS#1 or SEC1; only PKCS#8 may be \
         encrypted, with AES or 3DES in PBES2; to convert a key, run: openssl pkcs8 -topk8 -v2 aes-256-cbc -in {} \
         -out new.key",
        quoted(path)
    )
}

/// Explains a private key that rustls has rejected.
pub(super) fn rejected_key() -> String {
    format!(
        "the key is damaged or of an unsupported type; the supported keys are {SUPPORTED_KEYS}; to create a new key and \
         a request for your CA to sign, run: openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
         -subj /CN=dynamis -keyout new.key -out new.csr"
    )
}

/// Explains why other nodes would reject this node's certificate. `usage` is the extended key usage that it needs.
pub(super) fn own_certificate(error: &Error, usage: &str) -> String {
    use CertificateError::{BadSignature, ExpiredContext, InvalidPurposeContext, NotValidYetContext, UnknownIssuer};
    let cause = match error {
        Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "no trusted CA has signed it; append its intermediate certificates to the file, or add its CA to \
             tls-ca-cert-file on every node"
                .to_owned()
        }
        Error::InvalidCertificate(InvalidPurposeContext { .. }) => {
            format!("its extendedKeyUsage lacks {usage}; have it issued with serverAuth and clientAuth")
        }
        Error::InvalidCertificate(ExpiredContext { .. }) => "its chain has expired; renew it".to_owned(),
        Error::InvalidCertificate(NotValidYetContext { .. }) => "it is not valid yet; check the clock".to_owned(),
        other => handshake(io::Error::other(other.clone())).to_string(),
    };
    format!("other nodes would reject this certificate: {cause}")
}

/// Returns the certificate verifier's own error, for the cases that rustls has no variant for.
pub(super) fn verifier_error(error: &Error) -> Option<&webpki::Error> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(other))) => other.downcast_ref(),
        _ => None,
    }
}

/// Adds the cause and the remedy to a handshake error that is due to the other side's certificate.
pub(super) fn handshake(error: io::Error) -> io::Error {
    let Some(inner) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else { return error };
    let advice = match (inner, verifier_error(inner)) {
        (_, Some(webpki::Error::UnsupportedCertVersion)) => version_1("peer.crt", "peer.key"),
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "it is a CA certificate; if it is self-signed and you trust it, add it to tls-ca-cert-file".to_owned()
        }
        (
            Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ),
            _,
        ) => {
            // rustls's own text lists every supported algorithm as raw bytes.
            let why = format!(
                "invalid peer certificate: its signature algorithm or its CA's key is not supported; the supported keys are \
                 {SUPPORTED_KEYS}; SHA-1, and SHA-512 with ECDSA, are not supported; {}",
                sign_again("peer.crt", "peer.key")
            );
            return io::Error::new(error.kind(), why);
        }
        (Error::NoCertificatesPresented, _) => {
            format!("if it has a certificate, check its key: the supported keys are {SUPPORTED_KEYS}")
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{inner}; {advice}"))
}
