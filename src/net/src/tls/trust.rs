//! [`Trust`]: decides who the holder of a certificate is. `docs/how-to/pki.md` says who is trusted with what.
//!
//! The same decision is made at both ends of a link, and again for open connections whenever its result may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rustls::CertificateError;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::authorities::{Authorities, Purpose};
use super::revocations::Scope;
use super::{CrlFile, InvalidCredentials, Issued, RevocationReport, Revocations};

/// The placeholder for a member's id in [`Subjects::member_pattern`].
pub const ID: &str = "{id}";

/// The rules for which TLS certificates a port accepts. The CA fields hold PEM text, not paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustPolicy {
    /// The issuers of members' certificates.
    pub member_ca: String,
    /// The issuers of operators' certificates.
    pub operator_ca: String,
    /// The issuers of clients' certificates, if clients can have any.
    pub client_ca: Option<String>,
    /// The certificate names that are accepted for members, operators and clients. `None` if the cluster has its own
    /// CA, whose certificates are all accepted.
    pub subjects: Option<Subjects>,
    /// Certificate revocation lists.
    pub crls: Vec<CrlFile>,
    /// The revocation list for members. As in etcd, it applies by serial number, whatever the issuer. While the list is
    /// invalid, no member can open a connection.
    pub member_crl: Option<CrlFile>,
    /// The revocation list for clients, which works like [`member_crl`](Self::member_crl).
    pub client_crl: Option<CrlFile>,
    /// Whether a member must call from an address that its certificate names, as in etcd.
    pub checks_member_address: bool,
    /// Revoked [serial numbers](Issued::serial).
    pub revoked: BTreeSet<String>,
    /// The revocations that a gateway has learned from its cluster.
    pub learned: Revocations,
    /// Whether a gateway has yet to learn the cluster's revocations. Callers with a certificate wait until then.
    pub is_incomplete: bool,
}

/// The certificate names that identify members, operators and clients when an external PKI issues the certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subjects {
    /// The pattern for the DNS names in members' certificates, in which [`ID`] stands for a member's id.
    pub member_pattern: Option<String>,
    /// The IP address or DNS name in the certificate of each member that `member_pattern` does not cover.
    pub members: BTreeMap<NodeId, String>,
    /// The subjects of operators. Each is `dns:NAME`, `uri:URI`, or a common name.
    pub operators: BTreeSet<String>,
    /// The certificate names that are accepted for clients. Each is `dns:NAME`, `uri:URI`, or a common name.
    ///
    /// Two wildcards admit all other certificates as well. With `*`, their holders are not logged in as any user. With
    /// `cn:*`, the certificate's common name is the user name.
    pub clients: BTreeSet<String>,
}

/// Which kinds of certificate holders a port recognises: members, operators or clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Roles {
    /// The port recognises the certificates of members, operators and clients.
    All,
    /// Only operators and clients, as at etcd's client URLs. A member's certificate counts only if it also qualifies
    /// for one of these roles.
    WithoutMembers,
}

/// The holder of an accepted certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Certified {
    /// The member or operator that holds the certificate; `None` for a client.
    pub(super) subject: Option<Subject>,
    /// The name of the certificate's holder; `None` if the certificate has no name that the trust policy accepts as an
    /// identity.
    pub(super) name: Option<String>,
}

/// A parsed [`TrustPolicy`], which verifies certificate chains and identifies their holders.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) policy: TrustPolicy,
    revocations: Revocations,
    pub(super) report: RevocationReport,
    /// The Unix time of the latest revocation in any list, and the number of revocations in all lists.
    listed: (i64, usize),
    /// The issuer and the file of each revocation list.
    list_issuers: Vec<(String, PathBuf)>,
    members: RoleIssuers,
    operators: RoleIssuers,
    clients: RoleIssuers,
    /// The CAs for members, operators and clients, combined.
    pub(super) all: Authorities,
    /// The verifier for the TLS handshake. It checks that a caller owns its certificate's key, and refuses unknown
    /// issuers early. [`Trust::identify`] makes the final decision afterwards.
    pub(super) handshake: Arc<dyn ClientCertVerifier>,
}

/// The trusted CAs and the revocation list for one kind of caller: members, operators or clients.
#[derive(Debug)]
struct RoleIssuers {
    authorities: Authorities,
    /// The scope of the revocation list for this kind of caller, such as member certificates or client certificates.
    scope: Scope<'static>,
    invalid_list: Option<PathBuf>,
}

impl RoleIssuers {
    fn new(ca: &str, scope: Scope<'static>, crl: Option<&CrlFile>) -> Result<Self, InvalidCredentials> {
        let invalid_list = crl.filter(|file| !file.is_valid()).map(|file| file.path.clone());
        Ok(Self { authorities: Authorities::new(ca)?, scope, invalid_list })
    }
}

/// A revocation list that does not do what the operator expects.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListProblem {
    /// The issuer of a certificate revocation list matches no known CA.
    #[error("the revocation list {} matches no CA: its issuer is {issuer:?}; if that is an intermediate, add it to the CA file", .path.display())]
    Unmatched {
        /// The path of the certificate revocation list.
        path: PathBuf,
        /// The name of the list's issuer.
        issuer: String,
    },
    /// The revocation list for members or for clients, at the given path, is missing or invalid.
    #[error("refuses new connections, because it cannot read the revocation list {}", .0.display())]
    Invalid(PathBuf),
}

impl Trust {
    /// Returns the individually revoked serial numbers, and a summary of the revocation lists. See
    /// [`Credentials::revoked`](super::Credentials::revoked).
    pub(super) fn revoked(&self) -> (Vec<String>, (i64, usize)) {
        (self.policy.revoked.iter().cloned().collect(), self.listed)
    }

    pub(super) fn new(policy: TrustPolicy) -> Result<Self, InvalidCredentials> {
        let client_ca = policy.client_ca.as_deref().unwrap_or_default();
        let all = Authorities::new(&[&policy.member_ca, &policy.operator_ca, client_ca].join("\n"))?;

        let mut revocations = Revocations::default();
        let mut list_issuers = Vec::new();
        let mut latest = 0;
        let mut files: Vec<_> = policy.crls.iter().map(|file| (file, None)).collect();
        for (file, scope) in [(&policy.member_crl, Scope::Members), (&policy.client_crl, Scope::Clients)] {
            files.extend(file.iter().filter(|file| file.is_valid()).map(|file| (file, Some(scope))));
        }
        // A gateway checks nodes as servers, so it needs the members' list by issuer.
        let mut reported = Revocations::default();
        for (file, scope) in files {
            for list in file.parse()? {
                let issuer = list.issuer_among(&all.issued);
                revocations.add_serials(&list.serials, scope.unwrap_or(issuer));
                if let Some(Scope::Members) = scope {
                    reported.add_serials(&list.serials, issuer);
                }
                latest = latest.max(list.latest);
                list_issuers.push((list.issuer.short, file.path.clone()));
            }
        }
        let listed = (latest, revocations.len());
        revocations.add_serials(&policy.revoked, Scope::All);
        revocations.merge(&policy.learned);
        reported.merge(&revocations);

        let handshake = WebPkiClientVerifier::builder_with_provider(
            all.roots().into(),
            aws_lc_rs::default_provider().into(),
        )
        .allow_unauthenticated()
        .build()
        .map_err(|_| InvalidCredentials::NoCertificate)?;
        Ok(Self {
            members: RoleIssuers::new(&policy.member_ca, Scope::Members, policy.member_crl.as_ref())?,
            operators: RoleIssuers::new(&policy.operator_ca, Scope::All, None)?,
            clients: RoleIssuers::new(client_ca, Scope::Clients, policy.client_crl.as_ref())?,
            report: reported.report(),
            policy,
            revocations,
            listed,
            list_issuers,
            all,
            handshake,
        })
    }

    fn roles(&self) -> impl Iterator<Item = &RoleIssuers> {
        [&self.members, &self.operators, &self.clients].into_iter()
    }

    fn role_of(&self, holder: &Certified) -> &RoleIssuers {
        match holder.subject {
            Some(Subject::Node(_)) => &self.members,
            Some(Subject::Operator) => &self.operators,
            None => &self.clients,
        }
    }

    /// Returns the CA that expires last for each role (member, operator, client). Skips a role whose CAs have all
    /// expired, because the node can still serve the other roles.
    pub(super) fn newest_cas(&self) -> impl Iterator<Item = &Issued> {
        self.roles().filter_map(|role| role.authorities.newest()).filter(|ca| !ca.time_left().is_zero())
    }

    /// Returns the first problem with the certificate revocation lists: a list that is invalid, or whose issuer is
    /// unknown.
    ///
    /// An issuer is known if it is named in a trusted certificate or in `own`, the certificates that this side of the
    /// connection presents.
    pub(super) fn list_problem(&self, own: &[Issued]) -> Option<ListProblem> {
        if let Some(path) = self.roles().find_map(|role| role.invalid_list.clone()) {
            return Some(ListProblem::Invalid(path));
        }
        let known: BTreeSet<_> =
            self.all.issued.iter().chain(own).flat_map(|it| [&it.subject.short, &it.issuer.short]).collect();
        let (issuer, path) = self.list_issuers.iter().find(|(issuer, _)| !known.contains(issuer))?.clone();
        Some(ListProblem::Unmatched { path, issuer })
    }

    /// Whether new connections from `holder` must be refused, because the revocation list for its role is invalid.
    ///
    /// Existing connections stay open, because the list's file may merely be half written.
    pub(super) fn is_suspended(&self, holder: &Certified) -> bool {
        self.role_of(holder).invalid_list.is_some()
    }

    /// Verifies a certificate chain, and returns who holds its first certificate.
    ///
    /// Returns `None` if the certificate is valid, but its holder has none of the given `roles`.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        roles: Roles,
    ) -> Result<Option<Certified>, rustls::Error> {
        let holder = self.holder(chain, roles)?;
        if holder.as_ref().is_some_and(|holder| self.is_revoked_for(self.role_of(holder), chain)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(holder)
    }

    fn is_revoked_for(&self, role: &RoleIssuers, chain: &[CertificateDer<'_>]) -> bool {
        chain.iter().filter_map(Issued::parse).any(|issued| self.revocations.has_entry(&issued, role.scope))
    }

    /// Checks that a member's certificate is also valid for TLS server authentication.
    pub(super) fn check_server(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        self.members.authorities.verify(chain, Purpose::Server, &self.revocations)
    }

    fn holder(&self, chain: &[CertificateDer<'_>], roles: Roles) -> Result<Option<Certified>, rustls::Error> {
        let own = chain.first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let issued = &Issued::parse(own).ok_or(CertificateError::BadEncoding)?;
        let verify = |by: &Authorities| by.verify(chain, Purpose::Client, &self.revocations);
        let is_from = |role: &RoleIssuers| verify(&role.authorities).is_ok();
        let name = issued.common_name.clone();
        let (operator, user, admits_all) = match &self.policy.subjects {
            None => (
                name.clone().filter(|_| issued.dns_names.contains(&Subject::Operator.name())),
                name.clone(),
                true,
            ),
            Some(Subjects { operators, clients, .. }) => {
                let user =
                    name_among(clients, issued).or_else(|| name.clone().filter(|_| clients.contains("cn:*")));
                (name_among(operators, issued), user, clients.contains("*"))
            }
        };
        let ids: BTreeSet<_> =
            issued.hosts.iter().filter_map(|name| self.member_named(&name.to_ascii_lowercase())).collect();
        if let Some(id) = ids.first().filter(|_| roles == Roles::All && is_from(&self.members)) {
            Ok((ids.len() == 1).then_some(Certified { subject: Some(Subject::Node(*id)), name }))
        } else if operator.is_some() && is_from(&self.operators) {
            Ok(Some(Certified { subject: Some(Subject::Operator), name: operator }))
        } else if (user.is_some() || admits_all) && is_from(&self.clients) {
            Ok(Some(Certified { subject: None, name: user }))
        } else {
            verify(&self.all).map(|()| None)
        }
    }

    fn member_named(&self, name: &str) -> Option<NodeId> {
        let between = |(before, after): (&str, &str)| {
            let digits = name.strip_prefix(before)?.strip_suffix(after)?;
            digits.parse().ok().filter(|id: &u64| *id > 0 && id.to_string() == digits).map(NodeId)
        };
        let Some(Subjects { member_pattern, members, .. }) = &self.policy.subjects else {
            return between(("node-", SUBJECT_DOMAIN));
        };
        let listed = members.iter().find(|(_, listed)| listed.eq_ignore_ascii_case(name)).map(|(id, _)| *id);
        listed.or_else(|| {
            between(member_pattern.as_ref()?.to_ascii_lowercase().split_once(ID)?)
                .filter(|id| *id < NodeId::FIRST_CLIENT && !members.contains_key(id))
        })
    }
}

/// Finds the first entry of `subjects` that matches the certificate, and returns the matching name.
fn name_among(subjects: &BTreeSet<String>, issued: &Issued) -> Option<String> {
    let name = |subject: &String| match subject.split_once(':') {
        Some(("dns", name)) => issued.dns_names.iter().find(|it| it.eq_ignore_ascii_case(name)),
        Some(("uri", uri)) => issued.uris.iter().find(|it| *it == uri),
        _ => issued.common_name.as_ref().filter(|it| *it == subject && subject != "*"),
    };
    subjects.iter().find_map(name).cloned()
}
