//! Certificate chains with each variation at each position, and revocation lists.

use std::sync::atomic::{AtomicU64, Ordering};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, CodeSigning, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams,
    CustomExtension, DnType, GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    NameConstraints, RevokedCertParams, date_time_ymd,
};

/// A certificate with its key.
pub(super) struct Holder {
    pub(super) params: CertificateParams,
    key: KeyPair,
    pub(super) certificate: String,
}

/// A change to a sound certificate.
type Variation = fn(&mut CertificateParams);

pub(super) const SOUND: Variation = |_| {};

const VARIATIONS: [(&str, Variation); 15] = [
    ("sound", SOUND),
    ("expired", |it| it.not_after = date_time_ymd(2001, 1, 1)),
    ("not valid yet", |it| it.not_before = date_time_ymd(3001, 1, 1)),
    ("no CA", |it| it.is_ca = IsCa::ExplicitNoCa),
    ("no basic constraints", |it| it.is_ca = IsCa::NoCa),
    ("path length 0", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))),
    ("path length 1", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))),
    ("signs no certificates", |it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
    ("only for servers", |it| it.extended_key_usages = vec![ServerAuth]),
    ("only for clients", |it| it.extended_key_usages = vec![ClientAuth]),
    ("only for code", |it| it.extended_key_usages = vec![CodeSigning]),
    ("unknown critical extension", |it| {
        let mut extension = CustomExtension::from_oid_content(&[1, 3, 9999, 1], vec![5, 0]);
        extension.set_criticality(true);
        it.custom_extensions.push(extension);
    }),
    ("permits other names", |it| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
        it.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }),
    ("excludes the name", |it| {
        let excluded_subtrees = vec![GeneralSubtree::DnsName("example.org".to_owned())];
        it.name_constraints = Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees });
    }),
    ("no common name", |it| {
        it.distinguished_name.remove(DnType::CommonName);
    }),
];

fn unique_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Holder {
    /// A CA, which signs its own certificate if it has no issuer.
    pub(super) fn ca(issuer: Option<&Self>, vary: Variation) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self::new(params, &format!("CA {}", unique_number()), issuer, vary)
    }

    /// A leaf certificate for the user `root`, which is also valid as a server certificate for this machine.
    pub(super) fn leaf(issuer: Option<&Self>, vary: Variation) -> Self {
        let params = CertificateParams::new(["127.0.0.1", "app.example.org"].map(str::to_owned)).unwrap();
        Self::new(params, "root", issuer, vary)
    }

    fn new(mut params: CertificateParams, name: &str, issuer: Option<&Self>, vary: Variation) -> Self {
        let serial = unique_number();
        params.serial_number = Some(serial.into());
        params.distinguished_name.push(DnType::CommonName, name);
        params.distinguished_name.push(DnType::OrganizationName, serial.to_string());
        vary(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = match issuer {
            Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
            None => params.self_signed(&key),
        };
        Self { certificate: certificate.unwrap().pem(), params, key }
    }

    /// A PEM file with the holder's key, its certificate, and these intermediates.
    pub(super) fn pem(&self, intermediates: &[&Self]) -> String {
        let intermediates: String = intermediates.iter().map(|it| it.certificate.as_str()).collect();
        self.key.serialize_pem() + &self.certificate + &intermediates
    }

    /// A list in which this CA revokes the serial number of a certificate.
    pub(super) fn revoke(&self, victim: &Self) -> CertificateRevocationList {
        let entry = RevokedCertParams {
            serial_number: victim.params.serial_number.clone().unwrap(),
            revocation_time: date_time_ymd(2001, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2001, 1, 1),
            next_update: date_time_ymd(2002, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![entry],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&Issuer::from_params(&self.params, &self.key)).unwrap()
    }
}

/// What one end presents, and what the other end trusts.
pub(super) struct Chain {
    pub(super) name: String,
    pub(super) presented: String,
    pub(super) trusted: String,
}

pub(super) fn chains() -> Vec<Chain> {
    let mut chains = Vec::new();
    for (variation, vary) in VARIATIONS {
        let root = Holder::ca(None, SOUND);
        let untrusted = Holder::ca(None, SOUND);
        let varied_root = Holder::ca(None, vary);
        let below_varied_root = Holder::ca(Some(&varied_root), SOUND);
        let intermediate = Holder::ca(Some(&root), vary);
        let trusted_intermediate = Holder::ca(Some(&untrusted), vary);
        let sibling = Holder::ca(Some(&untrusted), vary);
        let leaf_of = |issuer| Holder::leaf(Some(issuer), SOUND);
        for (position, presented, trusted) in [
            ("root", leaf_of(&varied_root).pem(&[]), &varied_root),
            (
                "root above an intermediate",
                leaf_of(&below_varied_root).pem(&[&below_varied_root]),
                &varied_root,
            ),
            ("presented intermediate", leaf_of(&intermediate).pem(&[&intermediate]), &root),
            (
                "trusted intermediate",
                leaf_of(&trusted_intermediate).pem(&[&trusted_intermediate]),
                &trusted_intermediate,
            ),
            ("sibling", leaf_of(&sibling).pem(&[&sibling, &untrusted]), &trusted_intermediate),
        ] {
            let name = format!("{position}: {variation}");
            chains.push(Chain { name, presented, trusted: trusted.certificate.clone() });
        }
        let leaf = Holder::leaf(Some(&root), vary);
        // The TLS library of the test's client cannot present a certificate with an unknown critical extension.
        if !leaf.params.custom_extensions.is_empty() {
            continue;
        }
        let pinned = Holder::leaf(None, vary);
        for (position, leaf, trusted) in [("leaf", &leaf, &root), ("pinned", &pinned, &pinned)] {
            chains.push(Chain {
                name: format!("{position}: {variation}"),
                presented: leaf.pem(&[]),
                trusted: trusted.certificate.clone(),
            });
        }
    }
    chains
}
