//! Verifies the certificate of a client or another node: it must be valid now and signed by a trusted CA. Its names
//! matter only to the subcommands.
//!
//! As in OpenSSL, a trusted CA certificate may also be presented itself. That is how the self-signed certificates of
//! `openssl req -x509` are used, and it grants nothing new: the holder of that key could sign any certificate.

use super::credentials::{CaCertificates, TlsError, refused};
use super::{explain, x509};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// The name under which a node dials another. It is a placeholder, because a node is identified by its CA and its ID.
pub(super) fn node_name() -> ServerName<'static> {
    ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// Accepts the certificates that a trusted CA has signed, regardless of their names.
#[derive(Debug)]
pub(super) struct CaVerifier {
    ca_certificates: Arc<CaCertificates>,
    algorithms: WebPkiSupportedAlgorithms,
    clients: Arc<dyn ClientCertVerifier>,
    /// Whether a client may present no certificate at all.
    is_optional: bool,
}

impl CaVerifier {
    pub(super) fn new(
        ca_certificates: &Arc<CaCertificates>,
        provider: &Arc<CryptoProvider>,
        is_optional: bool,
    ) -> Result<Arc<CaVerifier>, TlsError> {
        let clients = WebPkiClientVerifier::builder_with_provider(ca_certificates.roots.clone(), provider.clone());
        let clients = clients.build().map_err(refused)?;
        let algorithms = provider.signature_verification_algorithms;
        Ok(Arc::new(CaVerifier { ca_certificates: ca_certificates.clone(), algorithms, clients, is_optional }))
    }

    /// Verifies this node's own chain as a node that dials it would.
    pub(super) fn check_as_server(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_server_cert(leaf, intermediates, &node_name(), &[], UnixTime::now()).map(drop)
    }

    /// Verifies this node's own chain as a node that it dials would.
    pub(super) fn check_as_client(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
    }

    /// Ignores `error` if its only cause is that the certificate is a CA certificate, and this node trusts that CA.
    fn allow_trusted_ca(&self, error: Error, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let is_allowed = matches!(explain::verifier_error(&error), Some(webpki::Error::CaUsedAsEndEntity))
            && self.ca_certificates.certificates.iter().any(|trusted| **trusted == **certificate)
            && x509::expires_s(certificate).is_some_and(|end| now.as_secs().cast_signed() <= end);
        if is_allowed { Ok(()) } else { Err(error) }
    }
}

/// The methods with which every verifier checks that the other side has its certificate's key, using `self.algorithms`.
macro_rules! handshake_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signed, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signed, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for CaVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Err(error) = self.clients.verify_client_cert(certificate, intermediates, now) {
            self.allow_trusted_ca(error, certificate, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    handshake_signature_methods!();
}

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.ca_certificates.roots,
            intermediates,
            now,
            self.algorithms.all,
        )
        .or_else(|error| self.allow_trusted_ca(error, certificate, now))?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}

/// The verifier of `--cacert`, which also requires the server's name. rustls's own would reject a self-signed certificate.
#[derive(Debug)]
pub(super) struct NameVerifier {
    pub(super) signature: Arc<CaVerifier>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.signature.verify_server_cert(certificate, intermediates, name, ocsp_response, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(verified)
    }

    handshake_signature_methods!();
}

/// The verifier of `--insecure`.
#[derive(Debug)]
pub(super) struct AnyCertificate {
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    handshake_signature_methods!();
}
