//! Reads the few fields of an X.509 certificate (RFC 5280, section 4.1) that rustls does not expose.
//!
//! Nothing here decides whether a certificate is trusted, and all other fields are skipped. A complete parser would reject certificates
//! that Redis accepts: rustls's rejects version 1, and `x509-cert` rejects a validity that starts before 1970.

use pkcs8::der::asn1::{AnyRef, BitStringRef, GeneralizedTime, UtcTime};
use pkcs8::der::{Decode, Reader, SliceReader};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};

/// The fields of a certificate that this node inspects.
pub(super) struct Fields<'a> {
    /// Whether it is an X.509 version 1 certificate.
    pub(super) is_v1: bool,
    /// The whole `subjectPublicKeyInfo` element.
    pub(super) public_key: &'a [u8],
    issuer: &'a [u8],
    subject: &'a [u8],
    validity: &'a [u8],
}

/// Returns the fields of a certificate, or `None` if it is malformed.
pub(super) fn fields(certificate: &[u8]) -> Option<Fields<'_>> {
    const VERSION_TAG: u8 = 0xa0;
    let mut fields = children(children(certificate)?.next()?)?.peekable();
    // Version 1 omits the version.
    let is_v1 = fields.next_if(|field| field.starts_with(&[VERSION_TAG])).is_none();
    let [_serial, _algorithm, issuer, validity, subject, public_key] = std::array::from_fn(|_| fields.next());
    Some(Fields { is_v1, public_key: public_key?, issuer: issuer?, subject: subject?, validity: validity? })
}

/// Returns the end of a certificate's validity in Unix seconds, or `None` if it cannot be read.
pub(super) fn expires_s(certificate: &[u8]) -> Option<i64> {
    let not_after = children(fields(certificate)?.validity)?.nth(1)?;
    let since_epoch = match UtcTime::from_der(not_after) {
        Ok(time) => time.to_unix_duration(),
        Err(_) => GeneralizedTime::from_der(not_after).ok()?.to_unix_duration(),
    };
    Some(since_epoch.as_secs().cast_signed())
}

/// Returns the earliest expiry on the path from the first certificate of `chain` to a `trusted` one. Certificates off
/// that path do not count, because bundles often keep expired CAs.
pub(super) fn chain_expires_s(chain: &[CertificateDer<'_>], trusted: &[CertificateDer<'_>]) -> Option<i64> {
    let mut current: &[u8] = chain.first()?;
    let mut earliest = expires_s(current)?;
    for _ in chain {
        let anchor = issuer_among(trusted, current);
        let Some((end, issuer)) = anchor.or_else(|| issuer_among(chain, current)) else { break };
        (earliest, current) = (earliest.min(end), issuer);
        if anchor.is_some() {
            break;
        }
    }
    Some(earliest)
}

/// Returns the longest-lived candidate that has issued a certificate, with its expiry. A CA that was renewed with a new
/// key keeps its name, so a candidate whose key has made the signature comes first.
fn issuer_among<'a>(candidates: &'a [CertificateDer<'_>], certificate: &[u8]) -> Option<(i64, &'a [u8])> {
    let issuer = fields(certificate)?.issuer;
    let rank = |candidate: &'a CertificateDer<'_>| {
        let key = fields(candidate).filter(|found| found.subject == issuer)?.public_key;
        Some((is_signed_with(key, certificate) == Some(true), (expires_s(candidate)?, &candidate[..])))
    };
    candidates.iter().filter_map(rank).max().map(|(_, found)| found)
}

fn is_signed_with(public_key: &[u8], certificate: &[u8]) -> Option<bool> {
    let mut parts = children(certificate)?;
    let (signed, signature) = (parts.next()?, BitStringRef::from_der(parts.nth(1)?).ok()?.as_bytes()?);
    let public_key = SubjectPublicKeyInfoDer::from(public_key);
    let key = webpki::RawPublicKeyEntity::try_from(&public_key).ok()?;
    #[expect(deprecated, reason = "only its key exchange is outdated")]
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    Some(algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, signed, signature).is_ok()))
}

/// Returns the elements of a DER sequence without decoding them.
fn children(sequence: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let mut reader = SliceReader::new(AnyRef::from_der(sequence).ok()?.value()).ok()?;
    Some(std::iter::from_fn(move || reader.tlv_bytes().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
    const KEY: &[u8] = b"\x30\x03key";

    /// The outline of a certificate that is valid from 1950.
    fn certificate(version: &[u8], not_after: &[u8]) -> Vec<u8> {
        let sequence = |parts: &[&[u8]]| [vec![0x30, parts.concat().len() as u8], parts.concat()].concat();
        let (empty, validity) = (sequence(&[]), sequence(&[b"\x17\x0d500101000000Z", not_after]));
        sequence(&[&sequence(&[version, &[2, 1, 1], &empty, &empty, &validity, &empty, KEY])])
    }

    #[test]
    fn both_versions_and_both_time_formats_are_read() {
        for version in [&[][..], VERSION_3] {
            for not_after in [&b"\x17\x0d261220182432Z"[..], b"\x18\x0f20261220182432Z"] {
                let certificate = certificate(version, not_after);
                let fields = fields(&certificate).unwrap();
                assert_eq!((fields.is_v1, fields.public_key), (version.is_empty(), KEY));
                assert_eq!(expires_s(&certificate), Some(1_797_791_072));
            }
        }
        assert_eq!(expires_s(&certificate(VERSION_3, b"\x17\x0d261320182432Z")), None);
    }

    #[test]
    fn a_truncated_certificate_is_not_read() {
        let whole = certificate(VERSION_3, b"\x17\x0d261220182432Z");
        assert!((0..whole.len()).all(|end| expires_s(&whole[..end]).is_none()));
    }
}
