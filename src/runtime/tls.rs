//! TLS for clients and between nodes: loads credentials from files and provides plain or encrypted streams.
//!
//! # Contract
//! - [`Tls::load`] reads every file that the settings name. If one is unusable, it returns a one-sentence error that
//!   names the setting and the file, and the previous credentials stay in use.
//! - New connections use the most recently loaded credentials. Existing connections keep the ones they started with.
//! - Nodes authenticate each other with certificates signed by the same certificate authority ([`verify`]).
//! - A [`Stream`] without TLS adds only one branch per system call.

pub mod ciphers;
pub mod client;
pub mod credentials;
mod x509;
mod explain;
mod pem;
pub mod stream;
mod verify;

use crate::config::{Config, TlsAuthClients, TlsCluster};
use crate::runtime::env::net::TcpStream;
use crate::runtime::env::{spawn_blocking, wall_ms};
use arc_swap::ArcSwapOption;
use credentials::{Timestamp, TlsError};
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use stream::Stream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use verify::OfOurs;

/// How often it is looked whether files have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// From so many days before its end on the log warns of a certificate, once a day.
const WARN_DAYS: i64 = 14;

/// The pause where less has come than tells TLS from other greetings.
const PEEK_EVERY: Duration = Duration::from_millis(1);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// What was read from the files that the settings name.
struct Loaded {
    clients: Arc<ServerConfig>,
    /// What other nodes are met with, and how they are dialed; `None`: without TLS.
    nodes: Option<(Arc<ServerConfig>, Arc<ClientConfig>)>,
    /// Whether nodes may go without all the same.
    is_optional: bool,
    /// When this node's certificate ends, in Unix seconds.
    expires_s: Option<i64>,
}

/// What the log has said last of the certificate's end.
#[derive(Default)]
struct Warned {
    /// In Unix milliseconds; 0: nothing yet.
    at_ms: u64,
    has_expired: bool,
}

/// This node's credentials, if TLS is in use. See the module.
#[derive(Default)]
pub struct Tls {
    loaded: ArcSwapOption<Loaded>,
}

/// Whether the settings want TLS anywhere.
pub fn is_wanted(config: &Config) -> bool {
    config.tls_port != 0 || config.tls_cluster != TlsCluster::No
}

/// Whether what one of them wants of TLS is something else than what the other wants.
pub fn differs(one: &Config, other: &Config) -> bool {
    let wanted = |config: &Config| {
        let texts = [
            &config.tls_cert_file,
            &config.tls_key_file,
            &config.tls_key_file_pass,
            &config.tls_client_cert_file,
            &config.tls_client_key_file,
            &config.tls_client_key_file_pass,
            &config.tls_ca_cert_file,
            &config.tls_ca_cert_dir,
            &config.tls_protocols,
            &config.tls_ciphers,
            &config.tls_ciphersuites,
        ];
        (texts.map(String::clone), config.tls_auth_clients, config.tls_prefer_server_ciphers)
    };
    wanted(one) != wanted(other)
}

impl Tls {
    /// What the settings want, read anew. Blocks.
    pub fn load(&self, config: &Config) -> Result<(), TlsError> {
        let loaded = if is_wanted(config) { Some(Arc::new(load(config)?)) } else { None };
        self.loaded.store(loaded);
        Ok(())
    }

    /// How many seconds this node's certificate has left; `None` where there is none.
    pub fn left_s(&self, now_ms: u64) -> Option<i64> {
        Some(self.loaded.load().as_ref()?.expires_s? - (now_ms / 1000) as i64)
    }

    /// Whether a node that does not understand TLS is to be dialed without.
    pub fn is_optional_between_nodes(&self) -> bool {
        self.loaded.load().as_ref().is_some_and(|loaded| loaded.is_optional)
    }

    /// Greets a client that came in at a port for TLS.
    pub async fn accept_client(&self, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.loaded.load_full().ok_or_else(|| io::Error::other("no certificate is loaded"))?;
        accept(stream, loaded.clients.clone()).await
    }

    /// Accepts a client on a port that serves both TLS and plain connections.
    pub async fn accept_client_or_plain(&self, mut stream: TcpStream) -> io::Result<Stream> {
        if begins_tls(&mut stream).await? { self.accept_client(stream).await } else { Ok(Stream::Plain(stream)) }
    }

    /// Greets another node that came in; without TLS, where that is not set.
    pub async fn accept_node(&self, mut stream: TcpStream) -> io::Result<Stream> {
        let Some(loaded) = self.loaded.load_full() else { return Ok(Stream::Plain(stream)) };
        match &loaded.nodes {
            Some((server, _)) if !loaded.is_optional || begins_tls(&mut stream).await? => {
                accept(stream, server.clone()).await
            }
            _ => Ok(Stream::Plain(stream)),
        }
    }

    /// Greets a node that was dialed; without TLS, where that is not set.
    pub async fn connect_node(&self, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.loaded.load_full();
        let Some((_, client)) = loaded.as_ref().and_then(|loaded| loaded.nodes.as_ref()) else {
            return Ok(Stream::Plain(stream));
        };
        // Nodes are known by who signed their certificates and by their ids, not by names.
        let nobody = ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let stream = TlsConnector::from(client.clone()).connect(nobody, stream).await.map_err(explain::handshake)?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Reads files anew when they have changed, and warns of a certificate that is about to end; for ever.
    pub async fn watch(self: Arc<Self>, config: impl Fn() -> Arc<Config>) {
        let mut seen = timestamps(config()).await;
        let mut warned = Warned::default();
        loop {
            self.warn_of_expiry(&mut warned);
            tokio::time::sleep(POLL_INTERVAL).await;
            let wanted = config();
            if !is_wanted(&wanted) {
                continue;
            }
            let now = timestamps(wanted.clone()).await;
            if now == seen {
                continue;
            }
            // Whoever replaces files may not be done yet; then they change once more.
            seen = now;
            let tls = self.clone();
            match spawn_blocking(move || tls.load(&wanted)).await {
                Ok(Ok(())) => {
                    warned = Warned::default();
                    tracing::info!("the TLS files changed and were reloaded");
                }
                Ok(Err(error)) => {
                    tracing::error!(
                        "the TLS files changed but could not be reloaded; the previous ones stay in use: \
                        {error}"
                    )
                }
                // The node stops.
                Err(_) => return,
            }
        }
    }

    /// Once a day, and at the end itself.
    fn warn_of_expiry(&self, warned: &mut Warned) {
        let now_ms = wall_ms();
        let Some(left_s) = self.left_s(now_ms) else { return };
        let has_expired = left_s <= 0;
        let is_said = now_ms < warned.at_ms + DAY.as_millis() as u64 && has_expired == warned.has_expired;
        if left_s >= WARN_DAYS * DAY.as_secs() as i64 || is_said {
            return;
        }
        *warned = Warned { at_ms: now_ms, has_expired };
        let remedy = "write a new certificate to tls-cert-file; it is reloaded without a restart";
        match has_expired {
            true => tracing::error!("this node's certificate has expired: clients and nodes reject it; {remedy}"),
            false => {
                tracing::warn!("this node's certificate expires in {} days; {remedy}", left_s / DAY.as_secs() as i64)
            }
        }
    }
}

/// Whether the other end begins with a handshake of TLS. Nothing is taken off the stream.
async fn begins_tls(stream: &mut TcpStream) -> io::Result<bool> {
    /// A record with a handshake, of a version 3.x. Read as the length of a frame it would be far too long for a greeting.
    const BEGINNING: [u8; 2] = [0x16, 3];
    loop {
        let mut seen = [0; 3];
        match stream.peek(&mut seen).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            3 => return Ok(seen[..2] == BEGINNING && seen[2] <= 4 && seen[2] > 0),
            _ => tokio::time::sleep(PEEK_EVERY).await,
        }
    }
}

async fn accept(stream: TcpStream, config: Arc<ServerConfig>) -> io::Result<Stream> {
    let stream = TlsAcceptor::from(config).accept(stream).await.map_err(explain::handshake)?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

async fn timestamps(config: Arc<Config>) -> Vec<Timestamp> {
    spawn_blocking(move || credentials::timestamps(&config)).await.unwrap_or_default()
}

fn load(config: &Config) -> Result<Loaded, TlsError> {
    let (provider, versions) = ciphers::provider(config)?;
    let own = credentials::own(config, &provider)?;
    let expires_s = own.cert.first().and_then(|certificate| x509::expires_s(certificate));
    let wants_ca = config.tls_cluster != TlsCluster::No || config.tls_auth_clients != TlsAuthClients::No;
    let ca_certificates = if wants_ca { Some(Arc::new(credentials::ca_certificates(config)?)) } else { None };
    let verifier = |ca_certificates, is_optional| OfOurs::new(ca_certificates, &provider, is_optional);
    let server = |verifier: Option<Arc<OfOurs>>| {
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| TlsError::Refused(error.to_string()))?;
        let server = match verifier {
            Some(verifier) => server.with_client_cert_verifier(verifier),
            None => server.with_no_client_auth(),
        };
        let mut server = server.with_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
        server.ignore_client_order = config.tls_prefer_server_ciphers;
        Ok::<_, TlsError>(Arc::new(server))
    };
    let clients = server(match (&ca_certificates, config.tls_auth_clients) {
        (Some(ca_certificates), TlsAuthClients::Yes) => Some(verifier(ca_certificates, false)?),
        (Some(ca_certificates), TlsAuthClients::Optional) => Some(verifier(ca_certificates, true)?),
        _ => None,
    })?;
    let nodes = match ca_certificates.as_ref().filter(|_| config.tls_cluster != TlsCluster::No) {
        Some(ca_certificates) => {
            let verifier = verifier(ca_certificates, false)?;
            let shown = credentials::as_client(config, &provider)?.unwrap_or_else(|| own.clone());
            let client = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)
                .map_err(|error| TlsError::Refused(error.to_string()))?
                .dangerous()
                .with_custom_certificate_verifier(verifier.clone())
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
            Some((server(Some(verifier))?, Arc::new(client)))
        }
        None => None,
    };
    Ok(Loaded { clients, nodes, is_optional: config.tls_cluster == TlsCluster::Optional, expires_s })
}
