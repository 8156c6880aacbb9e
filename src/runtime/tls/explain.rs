//! Explains why rustls cannot use a key or certificate that OpenSSL accepts, and which `openssl` command fixes it.
//!
//! Each command comes last in its message, after `run: `, so that it can be copied. `compat-tests/node/tls_files.rs`
//! runs them.

use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::{AnyRef, Decode, Tag, Tagged};
use rustls::pki_types::PrivateKeyDer;
use rustls::{CertificateError, Error, OtherError};
use std::io;

/// The key types that rustls can sign with.
const SUPPORTED_KEYS: &str = "RSA with 2048, 3072 or 4096 bits, ECDSA on P-256 or P-384, and Ed25519";

/// The object identifier of elliptic curve keys.
const EC_KEY: &str = "1.2.840.10045.2.1";

/// Names of the algorithms and curves that OpenSSL supports and rustls does not, by object identifier.
const UNSUPPORTED: [(&str, &str); 7] = [
    ("1.2.840.10040.4.1", "DSA"),
    ("1.2.840.113549.1.1.10", "RSA-PSS"),
    ("1.3.101.113", "Ed448"),
    ("1.3.132.0.10", "ECDSA on secp256k1"),
    ("1.3.132.0.33", "ECDSA on P-224"),
    ("1.3.132.0.35", "ECDSA on P-521"),
    ("1.3.36.3.3.2.8.1.1.7", "ECDSA on brainpoolP256r1"),
];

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

/// Explains a key that is encrypted in a way that this node cannot decrypt.
pub(super) fn key_encryption(path: &str, cause: &str) -> String {
    format!("{cause}; to convert it, run: openssl pkcs8 -topk8 -v2 aes-256-cbc -in {} -out new.key", quoted(path))
}

/// Explains a file without the expected PEM section. `tool` is the `openssl` subcommand that reads such a file.
pub(super) fn not_pem(path: &str, file: &[u8], what: &str, tool: &str) -> String {
    /// A PKCS#12 file begins with its version, the integer 3.
    const PKCS12_VERSION: [u8; 3] = [2, 1, 3];
    let (problem, path) = (format!("it holds no {what} in PEM"), quoted(path));
    match AnyRef::from_der(file).map(|element| (element.tag(), element.value())) {
        Ok((Tag::Sequence, content)) if content.starts_with(&PKCS12_VERSION) => {
            format!(
                "{problem}: it is a PKCS#12 file; to convert it, run: openssl pkcs12 -nodes -in {path} -out new.pem"
            )
        }
        Ok((Tag::Sequence, _)) => {
            format!("{problem}: it is in DER; to convert it, run: openssl {tool} -inform DER -in {path} -out new.pem")
        }
        _ if file.starts_with(b"\xff\xfe") || file.starts_with(b"\xfe\xff") => {
            format!("{problem}: it is encoded in UTF-16; save it as UTF-8")
        }
        _ => problem,
    }
}

/// Explains a private key that rustls has rejected. `public_key` is the `subjectPublicKeyInfo` of its certificate.
pub(super) fn rejected_key(key: &PrivateKeyDer<'_>, public_key: &[u8]) -> String {
    let certified = pkcs8::SubjectPublicKeyInfoRef::try_from(public_key).ok().map(|info| info.algorithm);
    // Only PKCS#8 names the algorithm in a uniform way; for the older formats, the certificate names it.
    let algorithm = PrivateKeyInfoRef::try_from(key.secret_der()).ok().map(|info| info.algorithm).or(certified);
    let is_ec = algorithm.is_some_and(|algorithm| algorithm.oid.to_string() == EC_KEY);
    let kind =
        algorithm.and_then(|algorithm| if is_ec { algorithm.parameters_oid().ok() } else { Some(algorithm.oid) });
    let cause = match kind.map(|oid| oid.to_string()).as_deref() {
        None if is_ec => "the key spells out its curve's parameters instead of naming the curve".to_owned(),
        Some("1.2.840.113549.1.1.1") => "the RSA key has an unsupported size or public exponent".to_owned(),
        kind => match UNSUPPORTED.iter().find(|(oid, _)| Some(*oid) == kind) {
            Some((_, name)) => format!("the key uses {name}"),
            None => "the key is damaged or of an unsupported type".to_owned(),
        },
    };
    format!(
        "{cause}; the supported keys are {SUPPORTED_KEYS}; to create a new key and a request for your CA to \
         sign, run: openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=dynamis -keyout new.key \
         -out new.csr"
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
