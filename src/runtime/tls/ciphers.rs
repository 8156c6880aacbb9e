//! Selects TLS protocols and ciphers by their OpenSSL names, as Redis's settings do.
//!
//! An empty list selects all the secure ones. Unsupported names (anything older than TLS 1.2, and ciphers without
//! forward secrecy) select nothing in a cipher list, and a list that selects nothing at all is an error. Naming an
//! older protocol in `tls-protocols` is also an error.

use super::credentials::{TlsError, unusable};
use crate::config::Config;
use rustls::crypto::{CryptoProvider, ring};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion};
use std::sync::Arc;

/// A cipher suite, OpenSSL's name for it, and the OpenSSL aliases that select it, except those that select all suites.
type Cipher = (CipherSuite, &'static str, &'static str);

/// The cipher suites of TLS 1.3, in OpenSSL's order of preference.
const TLS13_CIPHERS: [Cipher; 3] = [
    (CipherSuite::TLS13_AES_256_GCM_SHA384, "TLS_AES_256_GCM_SHA384", "AES256 AES AESGCM"),
    (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, "TLS_CHACHA20_POLY1305_SHA256", "CHACHA20"),
    (CipherSuite::TLS13_AES_128_GCM_SHA256, "TLS_AES_128_GCM_SHA256", "AES128 AES AESGCM"),
];

/// The cipher suites of TLS 1.2, in OpenSSL's order of preference. `RSA`, `SHA256` and `SHA384` select none of them: in
/// OpenSSL these mean the RSA key exchange and the HMAC of a CBC cipher.
#[rustfmt::skip]
const TLS12_CIPHERS: [Cipher; 6] = [
    (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, "ECDHE-ECDSA-AES256-GCM-SHA384", "aECDSA ECDSA AES256 AES AESGCM FIPS"),
    (CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, "ECDHE-RSA-AES256-GCM-SHA384", "aRSA AES256 AES AESGCM FIPS"),
    (CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-ECDSA-CHACHA20-POLY1305", "aECDSA ECDSA CHACHA20"),
    (CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-RSA-CHACHA20-POLY1305", "aRSA CHACHA20"),
    (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "ECDHE-ECDSA-AES128-GCM-SHA256", "aECDSA ECDSA AES128 AES AESGCM FIPS"),
    (CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, "ECDHE-RSA-AES128-GCM-SHA256", "aRSA AES128 AES AESGCM FIPS"),
];

/// The aliases that select every supported cipher.
const ALL: &str = "ALL HIGH TLSv1.2 ECDH ECDHE EECDH kECDHE kEECDH";

/// Returns the ciphers and protocol versions that the settings allow.
pub(super) fn provider(
    config: &Config,
) -> Result<(Arc<CryptoProvider>, &'static [&'static SupportedProtocolVersion]), TlsError> {
    let versions = versions(&config.tls_protocols)?;
    let mut suites = Vec::new();
    if versions.contains(&&TLS13) {
        suites.extend(chosen("tls-ciphersuites", &config.tls_ciphersuites, &TLS13_CIPHERS)?);
    }
    if versions.contains(&&TLS12) {
        suites.extend(chosen("tls-ciphers", &config.tls_ciphers, &TLS12_CIPHERS)?);
    }
    Ok((Arc::new(CryptoProvider { cipher_suites: suites, ..default_provider() }), versions))
}

/// All algorithms that this build supports.
#[expect(deprecated, reason = "it has no post-quantum key exchange, but the provider with one is a large build in C")]
pub fn default_provider() -> CryptoProvider {
    ring::default_provider()
}

static OLD: [&SupportedProtocolVersion; 1] = [&TLS12];
static NEW: [&SupportedProtocolVersion; 1] = [&TLS13];
static BOTH: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];

fn versions(text: &str) -> Result<&'static [&'static SupportedProtocolVersion], TlsError> {
    let refused = |why: &str| unusable("tls-protocols", text, why);
    let (mut old, mut new) = (false, false);
    for word in text.split_whitespace() {
        match &*word.to_ascii_lowercase() {
            "tlsv1.2" => old = true,
            "tlsv1.3" => new = true,
            "tlsv1" | "tlsv1.1" => return Err(refused("TLSv1 and TLSv1.1 are insecure and not supported")),
            _ => return Err(refused("the valid values are TLSv1.2 and TLSv1.3, separated by spaces")),
        }
    }
    Ok(match (old, new) {
        (true, false) => &OLD,
        (false, true) => &NEW,
        _ => &BOTH,
    })
}

/// Returns the cipher suites that a setting selects, or an error if it selects none.
fn chosen(setting: &'static str, text: &str, known: &[Cipher]) -> Result<Vec<SupportedCipherSuite>, TlsError> {
    let supported = |cipher: Cipher| ring::ALL_CIPHER_SUITES.iter().find(|suite| suite.suite() == cipher.0).copied();
    let suites: Vec<_> = evaluate(text, known).into_iter().filter_map(supported).collect();
    if suites.is_empty() {
        let names: Vec<&str> = known.iter().map(|(_, name, _)| *name).collect();
        let why = format!("it selects none of the supported ciphers: {}", names.join(", "));
        return Err(unusable(setting, text, why));
    }
    Ok(suites)
}

/// Evaluates a cipher string by the rules of `man openssl-ciphers`. Words that select no known cipher have no effect.
fn evaluate(text: &str, known: &[Cipher]) -> Vec<Cipher> {
    // OpenSSL needs no separator before a command, as in `DEFAULT@SECLEVEL=2`.
    let text = text.replace('@', ":@");
    let words = text.split([':', ',', ';', ' ']).filter(|word| !word.is_empty());
    // `DEFAULT` has a meaning only as the first word. A list without any cipher is treated as `DEFAULT`.
    let is_default =
        words.clone().find(|word| !word.starts_with('@')).is_none_or(|first| first.eq_ignore_ascii_case("DEFAULT"));
    let (mut enabled, mut disabled) =
        if is_default { (known.to_vec(), Vec::new()) } else { (Vec::new(), known.to_vec()) };
    let is_128_bits = |cipher: &Cipher| selects("AES128", cipher);
    let mut security_level = 0;
    for word in words {
        let selector = word.strip_prefix(['-', '+', '!']).unwrap_or(word);
        let take = |list: &mut Vec<Cipher>| list.extract_if(.., |cipher| selects(selector, cipher)).collect::<Vec<_>>();
        if word == "@STRENGTH" {
            enabled.sort_by_key(is_128_bits);
        } else if let Some(level) = word.strip_prefix("@SECLEVEL=") {
            security_level = level.parse().unwrap_or(security_level);
        } else if word.starts_with('!') {
            take(&mut enabled);
            take(&mut disabled);
        } else if word.starts_with('-') {
            // If these ciphers are enabled again, they come before the ciphers that were never enabled.
            disabled.splice(..0, take(&mut enabled));
        } else {
            let moved = take(if word.starts_with('+') { &mut enabled } else { &mut disabled });
            enabled.extend(moved);
        }
    }
    // Level 4 requires 192 bits of security.
    enabled.retain(|cipher| security_level < 4 || !is_128_bits(cipher));
    enabled
}

/// Whether a cipher matches every part of a selector such as `ECDHE+AESGCM`.
fn selects(selector: &str, (_, name, aliases): &Cipher) -> bool {
    let words = || aliases.split(' ').chain(ALL.split(' ')).chain([*name]);
    selector.split('+').all(|part| words().any(|word| word.eq_ignore_ascii_case(part)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use std::io::Write;
    use std::process::Command;

    fn names(text: &str, known: &[Cipher]) -> Vec<&'static str> {
        evaluate(text, known).into_iter().map(|(_, name, _)| name).collect()
    }

    fn assert_same_as_openssl(text: &str) {
        let output = Command::new("openssl").args(["ciphers", "-s", "-tls1_2", "--", text]).output();
        let Ok(output) = output else {
            // The test runner hides what a passing test prints with a macro.
            return std::io::stderr().write_all(b"\nSKIPPED: this test needs openssl; install it\n").unwrap();
        };
        let listed = String::from_utf8(output.stdout).unwrap();
        let is_supported = |name: &&str| TLS12_CIPHERS.iter().any(|(_, known, _)| known == name);
        let expected: Vec<&str> = listed.trim().split(':').filter(is_supported).collect();
        assert_eq!(names(text, &TLS12_CIPHERS), expected, "{text}");
    }

    #[test]
    fn common_cipher_strings_mean_what_they_mean_in_openssl() {
        for text in [
            "DEFAULT:!MEDIUM",
            "DEFAULT@SECLEVEL=2",
            "DEFAULT:!ECDSA:!CHACHA20",
            "DEFAULT:-AES128-SHA256",
            "HIGH:!aNULL:!MD5:!RSA",
            "HIGH:!SHA1:!SHA256:!SHA384:!CHACHA20",
            "ECDH+AESGCM:ECDH+CHACHA20:!aNULL",
            "EECDH+ECDSA+AESGCM EECDH+aRSA+AESGCM EECDH+aRSA+SHA384 !RC4",
            "@SECLEVEL=2:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:DHE+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM",
            "ALL:!ADH:!EXPORT56:RC4+RSA:+HIGH:+MEDIUM:+LOW:+SSLv2:+EXP",
            "ECDHE-RSA-AES128-GCM-SHA256:ECDHE-RSA-AES256-GCM-SHA384:@SECLEVEL=2",
            "TLSv1.2+FIPS:kRSA+FIPS:!eNULL:!aNULL",
            "!CHACHA20:ALL",
            "AES128:ALL@STRENGTH",
            "ALL:@SECLEVEL=4",
            "AES128-SHA256",
        ] {
            assert_same_as_openssl(text);
        }
    }

    #[test]
    fn random_cipher_strings_mean_what_they_mean_in_openssl() {
        let selectors = "ALL HIGH MEDIUM FIPS TLSv1.2 SSLv3 ECDH kEECDH ECDSA aECDSA RSA aRSA kRSA AES AES128 AES256 AESGCM \
            CHACHA20 SHA256 SHA384 ECDHE+aRSA AES128+ECDSA ECDHE-RSA-AES256-GCM-SHA384 nonsense";
        let selectors: Vec<&str> = selectors.split(' ').collect();
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..150 {
            let mut word = || {
                let operator = *["", "", "", "-", "+", "!"].choose(&mut random).unwrap();
                [operator, selectors.choose(&mut random).unwrap()].concat()
            };
            let words: Vec<String> = (0..7).map(|_| word()).collect();
            assert_same_as_openssl(&(words.join(":") + if round % 4 == 0 { ":@STRENGTH" } else { "" }));
        }
    }

    #[test]
    fn an_empty_list_selects_every_cipher() {
        assert_eq!((names("", &TLS12_CIPHERS).len(), names("", &TLS13_CIPHERS).len()), (6, 3));
        let text = "TLS_AES_128_CCM_SHA256:TLS_CHACHA20_POLY1305_SHA256";
        assert_eq!(names(text, &TLS13_CIPHERS), ["TLS_CHACHA20_POLY1305_SHA256"]);
    }

    #[test]
    fn only_tls_1_2_and_1_3_are_supported() {
        assert_eq!(versions("").unwrap().len(), 2);
        assert_eq!(versions("TLSv1.2 TLSv1.3").unwrap().len(), 2);
        assert_eq!(versions("tlsv1.2").unwrap(), [&TLS12]);
        assert!(versions("TLSv1.1 TLSv1.2").unwrap_err().to_string().contains("insecure"));
        assert!(versions("SSLv3").is_err());
    }
}
