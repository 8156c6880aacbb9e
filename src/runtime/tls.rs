//! TLS for clients and between nodes: loads credentials from files and provides plain or encrypted streams.
//!
//! # Contract
//! - [`Tls::load`] reads every file that the settings name. If one is unusable, it returns a one-sentence error that
//!   names the setting and the file, and the previous credentials stay in use.
//! - With `tls-cluster`, a certificate that this node would reject from another node never replaces a working one. Open
//!   connections would hide the mistake until the next network outage. Without a working one, it is used and reported.
//! - New connections use the most recently loaded credentials. Existing connections keep the ones they started with.
//! - Nodes authenticate each other with certificates signed by the same certificate authority ([`verify`]).
//! - A [`Stream`] without TLS adds only one branch per system call.

pub mod ciphers;
pub mod client;
pub mod credentials;
mod x509;
mod explain;
pub mod stream;
mod verify;

use crate::config::{Config, TlsAuthClients, TlsCluster};
use crate::runtime::env::net::TcpStream;
use crate::runtime::env::{spawn_blocking, wall_ms};
use arc_swap::ArcSwapOption;
use credentials::{Timestamp, TlsError, refused};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use stream::Stream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use verify::CaVerifier;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The node logs a daily warning when its certificate expires within this number of days.
const WARN_DAYS: i64 = 14;

/// The polling interval while too few bytes have arrived to recognize a TLS handshake.
const PEEK_EVERY: Duration = Duration::from_millis(1);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The TLS configuration that was built from the settings and their files.
struct Loaded {
    clients: Arc<ServerConfig>,
    /// The configurations for accepting and dialing other nodes, or `None` if nodes do not use TLS.
    nodes: Option<(Arc<ServerConfig>, Arc<ClientConfig>)>,
    /// Whether nodes may also connect without TLS.
    is_optional: bool,
    /// When the first of this node's certificates or their issuers expires, in Unix seconds.
    expires_s: Option<i64>,
    /// Why other nodes would reject this node's certificate, if they would.
    flaw: Option<TlsError>,
}

/// The last warning about the certificate's expiry.
#[derive(Default)]
struct Warned {
    /// When it was logged, in Unix milliseconds, or 0 if there was none.
    at_ms: u64,
    has_expired: bool,
}

/// This node's credentials, if TLS is in use.
#[derive(Default)]
pub struct Tls {
    loaded: ArcSwapOption<Loaded>,
    /// Whether the files have changed and could not be loaded.
    is_outdated: AtomicBool,
}

/// Whether the settings enable TLS for clients or between nodes.
pub fn is_wanted(config: &Config) -> bool {
    config.tls_port != 0 || config.tls_cluster != TlsCluster::No
}

/// Whether two configurations differ in their TLS credentials or options.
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
    /// Reloads the files that the settings name. This blocks the thread.
    pub fn load(&self, config: &Config) -> Result<(), TlsError> {
        let loaded = if is_wanted(config) { Some(Arc::new(load(config)?)) } else { None };
        let (flaw, known_flaw) = (loaded.as_ref().and_then(|loaded| loaded.flaw.clone()), self.flaw());
        if let Some(flaw) = flaw.filter(|flaw| Some(flaw) != known_flaw.as_ref()) {
            if known_flaw.is_none() && self.left_s(wall_ms()).is_some_and(|left_s| left_s > 0) {
                return Err(flaw);
            }
            tracing::error!("this node has no working certificate for tls-cluster: {flaw}");
        }
        self.loaded.store(loaded);
        self.is_outdated.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn flaw(&self) -> Option<TlsError> {
        self.loaded.load().as_ref()?.flaw.clone()
    }

    /// Whether the files on disk cannot be loaded, or hold a certificate that other nodes would reject.
    pub fn has_unusable_files(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed) || self.flaw().is_some()
    }

    /// The seconds until a certificate in this node's chains expires, or `None` without a certificate.
    pub fn left_s(&self, now_ms: u64) -> Option<i64> {
        Some(self.loaded.load().as_ref()?.expires_s? - (now_ms / 1000) as i64)
    }

    /// Whether to fall back to a plain connection when another node does not support TLS.
    pub fn is_optional_between_nodes(&self) -> bool {
        self.loaded.load().as_ref().is_some_and(|loaded| loaded.is_optional)
    }

    /// Performs the handshake with a client on a TLS port.
    pub async fn accept_client(&self, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.loaded.load_full().ok_or_else(|| io::Error::other("no certificate is loaded"))?;
        accept(stream, loaded.clients.clone()).await
    }

    /// Accepts a client on a port that serves both TLS and plain connections.
    pub async fn accept_client_or_plain(&self, mut stream: TcpStream) -> io::Result<Stream> {
        if begins_tls(&mut stream).await? { self.accept_client(stream).await } else { Ok(Stream::Plain(stream)) }
    }

    /// Accepts a connection from another node, with TLS if it is configured.
    pub async fn accept_node(&self, mut stream: TcpStream) -> io::Result<Stream> {
        let Some(loaded) = self.loaded.load_full() else { return Ok(Stream::Plain(stream)) };
        match &loaded.nodes {
            Some((server, _)) if !loaded.is_optional || begins_tls(&mut stream).await? => {
                accept(stream, server.clone()).await
            }
            _ => Ok(Stream::Plain(stream)),
        }
    }

    /// Starts TLS on a connection to another node, if it is configured.
    pub async fn connect_node(&self, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.loaded.load_full();
        let Some((_, client)) = loaded.as_ref().and_then(|loaded| loaded.nodes.as_ref()) else {
            return Ok(Stream::Plain(stream));
        };
        let stream = TlsConnector::from(client.clone())
            .connect(verify::node_name(), stream)
            .await
            .map_err(explain::handshake)?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Runs until the node stops, reloading changed files and warning before the certificate expires.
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
            // Unchanged files become usable when their permissions are corrected, or their validity begins.
            let has_changed = now != seen;
            if !has_changed && !self.has_unusable_files() {
                continue;
            }
            // If the files are still being replaced, they will change again and trigger another reload.
            seen = now;
            let tls = self.clone();
            match spawn_blocking(move || tls.load(&wanted)).await {
                Ok(Ok(())) if has_changed || !self.has_unusable_files() => {
                    warned = Warned::default();
                    tracing::info!("the TLS files changed and were reloaded");
                }
                Ok(Err(error)) if has_changed => {
                    self.is_outdated.store(true, Ordering::Relaxed);
                    tracing::error!(
                        "the TLS files changed but could not be reloaded; the previous ones stay in use: \
                        {error}"
                    )
                }
                Ok(_) => {}
                // The node is shutting down.
                Err(_) => return,
            }
        }
    }

    /// Warns once a day, and again at the moment of expiry.
    fn warn_of_expiry(&self, warned: &mut Warned) {
        let now_ms = wall_ms();
        let Some(left_s) = self.left_s(now_ms) else { return };
        let has_expired = left_s <= 0;
        let has_warned = now_ms < warned.at_ms + DAY.as_millis() as u64 && has_expired == warned.has_expired;
        if left_s >= WARN_DAYS * DAY.as_secs() as i64 || has_warned {
            return;
        }
        *warned = Warned { at_ms: now_ms, has_expired };
        let remedy = "its intermediates and its CA count too; renew the one that ends first in tls-cert-file, \
                      tls-client-cert-file or tls-ca-cert-file; the files are reloaded without a restart";
        match has_expired {
            true => tracing::error!("this node's certificate has expired: clients and nodes reject it; {remedy}"),
            false => {
                tracing::warn!("this node's certificate expires in {} days; {remedy}", left_s / DAY.as_secs() as i64)
            }
        }
    }
}

/// Whether the other end starts with a TLS handshake. This consumes no bytes.
async fn begins_tls(stream: &mut TcpStream) -> io::Result<bool> {
    /// The start of a handshake record of version 3.x. As a frame length, it is far too large for a node's handshake.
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
    let wants_ca = config.tls_cluster != TlsCluster::No || config.tls_auth_clients != TlsAuthClients::No;
    let ca_certificates = if wants_ca { Some(Arc::new(credentials::ca_certificates(config)?)) } else { None };
    let verifier = |ca_certificates, is_optional| CaVerifier::new(ca_certificates, &provider, is_optional);
    let server = |verifier: Option<Arc<CaVerifier>>| {
        let server =
            ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(versions).map_err(refused)?;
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
    let (mut separate, mut flaw) = (None, None);
    let nodes = match ca_certificates.as_ref().filter(|_| config.tls_cluster != TlsCluster::No) {
        Some(ca_certificates) => {
            let verifier = verifier(ca_certificates, false)?;
            separate = credentials::as_client(config, &provider)?;
            flaw = check_own(config, &verifier, &own, separate.as_deref()).err();
            let shown = separate.clone().unwrap_or_else(|| own.clone());
            let client = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)
                .map_err(refused)?
                .dangerous()
                .with_custom_certificate_verifier(verifier.clone())
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
            Some((server(Some(verifier))?, Arc::new(client)))
        }
        None => None,
    };
    // A node that verifies no certificates may still name the CA that its clients rely on.
    let issuers = ca_certificates.or_else(|| credentials::ca_certificates(config).ok().map(Arc::new));
    let trusted = issuers.as_ref().map_or(&[][..], |issuers| &issuers.certificates[..]);
    let expires_s = separate.iter().chain([&own]).filter_map(|key| x509::chain_expires_s(&key.cert, trusted)).min();
    Ok(Loaded { clients, nodes, is_optional: config.tls_cluster == TlsCluster::Optional, expires_s, flaw })
}

/// Checks that a node with the same CAs would accept this one. `separate` is the certificate for outgoing connections.
fn check_own(
    config: &Config,
    verifier: &CaVerifier,
    own: &CertifiedKey,
    separate: Option<&CertifiedKey>,
) -> Result<(), TlsError> {
    let rejected = |setting: &'static str, path: &str, usage: &str, error: rustls::Error| {
        credentials::unusable(setting, path, explain::own_certificate(&error, usage))
    };
    let (setting, path) = ("tls-cert-file", &config.tls_cert_file);
    verifier.check_as_server(&own.cert).map_err(|error| rejected(setting, path, "serverAuth", error))?;
    let (setting, path) = separate.map_or((setting, path), |_| ("tls-client-cert-file", &config.tls_client_cert_file));
    verifier
        .check_as_client(&separate.unwrap_or(own).cert)
        .map_err(|error| rejected(setting, path, "clientAuth", error))
}
