//! [`Trust`]: decides who the holder of a certificate is. `docs/how-to/pki.md` says who is trusted with what.
//!
//! The same decision is made at both ends of a link, and again for open connections whenever its result may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, OtherError};

use super::authorities::{Authorities, Purpose};
use super::revocations::Scope;
use super::{
    AllowedNames, CrlFile, InvalidCredentials, Issued, MemberProof, RevocationReport, RevocationSync,
    Revocations,
};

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
    /// What makes a caller a member.
    pub member_proof: MemberProof,
    /// The names of which a client's certificate must have one.
    pub client_names: AllowedNames,
    /// Which versions and cipher suites of TLS the port offers.
    pub limits: TlsLimits,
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
    /// The revocations that the port has learned from its cluster, or from earlier versions of its files.
    pub learned: Revocations,
    /// Whether `learned` is complete.
    pub sync: RevocationSync,
}

/// Restrictions on the TLS that a port speaks. By default, the port offers TLS 1.2 and 1.3 with all cipher suites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsLimits {
    /// The versions that the port offers.
    pub versions: TlsVersions,
    /// The cipher suites for TLS 1.2, by their names in Go, such as `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256`. An empty list
    /// allows all.
    pub cipher_suites: Vec<String>,
}

/// The versions of TLS that a port offers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersions {
    /// TLS 1.2 and 1.3.
    #[default]
    Both,
    /// Only TLS 1.2. A port for members still offers TLS 1.3, because members speak nothing else.
    Tls12,
    /// Only TLS 1.3.
    Tls13,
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
    /// The operator, and every other holder of a certificate as a member, whoever has issued it. Only for credentials whose
    /// members [claim their ids](MemberProof).
    AnyoneAsMember,
}

/// Which end of a connection has presented a certificate.
#[derive(Clone, Debug)]
pub(super) enum Presenter {
    /// A caller, at a port that recognises `roles`. The caller [claims](MemberProof) to be the member `claimed`.
    Caller { roles: Roles, claimed: NodeId },
    /// The member `id`, which this node has called at `host`.
    Callee { id: NodeId, host: String },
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
    pub(super) all: Arc<Authorities>,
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
        if all.issued.is_empty() {
            return Err(InvalidCredentials::NoCertificate);
        }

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

        Ok(Self {
            members: RoleIssuers::new(&policy.member_ca, Scope::Members, policy.member_crl.as_ref())?,
            operators: RoleIssuers::new(&policy.operator_ca, Scope::All, None)?,
            clients: RoleIssuers::new(client_ca, Scope::Clients, policy.client_crl.as_ref())?,
            report: reported.report(),
            policy,
            revocations,
            listed,
            list_issuers,
            all: Arc::new(all),
        })
    }

    /// Everything that is revoked, by the files or by the cluster.
    pub(super) fn all_revocations(&self) -> Revocations {
        Revocations::from_entries(&self.report.entries)
    }

    /// Whether a port lets a caller with an unknown certificate in. etcd does so where it has no CA for its callers.
    pub(super) fn ignores_unknown_issuers(&self, roles: Roles) -> bool {
        match roles {
            Roles::All => false,
            Roles::AnyoneAsMember => true,
            Roles::WithoutMembers => self.policy.client_ca.is_none(),
        }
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
    /// Returns `None` if a caller may connect, but has none of the roles that the port recognises.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
        presenter: &Presenter,
    ) -> Result<Option<Certified>, rustls::Error> {
        let holder = match presenter {
            Presenter::Caller { roles, claimed } => self.caller(chain, *roles, *claimed)?,
            Presenter::Callee { id, host } => Some(self.callee(chain, *id, host)?),
        };
        if holder.as_ref().is_some_and(|holder| self.is_revoked_for(self.role_of(holder), chain)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(holder)
    }

    fn is_revoked_for(&self, role: &RoleIssuers, chain: &[CertificateDer<'_>]) -> bool {
        chain.iter().filter_map(Issued::parse).any(|issued| self.revocations.has_entry(&issued, role.scope))
    }

    /// Checks that a called node is the member `id`, which was called at `host`.
    fn callee(
        &self,
        chain: &[CertificateDer<'_>],
        id: NodeId,
        host: &str,
    ) -> Result<Certified, rustls::Error> {
        let member = Certified { subject: Some(Subject::Node(id)), name: None };
        let verify = || self.members.authorities.verify(chain, Purpose::Server, &self.revocations);
        match &self.policy.member_proof {
            MemberProof::OwnCertificate => {
                let subject = self.caller(chain, Roles::All, NodeId::ZERO)?.and_then(|holder| holder.subject);
                if subject != member.subject {
                    return Err(other_subject(id, subject));
                }
                verify()?;
            }
            MemberProof::AnyCertificate(names) => {
                verify()?;
                let issued = first_of(chain)?;
                if !issued.is_valid_for(host) {
                    return Err(other_subject(id, None));
                }
                if !names.admits(&issued) {
                    return Err(CertificateError::Other(OtherError(Arc::new(NameNotAllowed))).into());
                }
            }
            MemberProof::Nothing => {}
        }
        Ok(member)
    }

    fn caller(
        &self,
        chain: &[CertificateDer<'_>],
        roles: Roles,
        claimed: NodeId,
    ) -> Result<Option<Certified>, rustls::Error> {
        let issued = &first_of(chain)?;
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
        let proof = (roles != Roles::WithoutMembers).then_some(&self.policy.member_proof);
        if proof == Some(&MemberProof::OwnCertificate) {
            let names = issued.hosts.iter().map(|name| name.to_ascii_lowercase());
            let ids: BTreeSet<_> = names.filter_map(|name| self.member_named(&name)).collect();
            if let Some(id) = ids.first().filter(|_| is_from(&self.members)) {
                return Ok((ids.len() == 1).then_some(Certified { subject: Some(Subject::Node(*id)), name }));
            }
        }
        if operator.is_some() && is_from(&self.operators) {
            return Ok(Some(Certified { subject: Some(Subject::Operator), name: operator }));
        }
        let member = Some(Certified { subject: Some(Subject::Node(claimed)), name: None });
        match proof {
            Some(MemberProof::Nothing | MemberProof::AnyCertificate(_)) if roles == Roles::AnyoneAsMember => {
                return Ok(member);
            }
            Some(MemberProof::AnyCertificate(names)) if is_from(&self.members) => {
                let refusal = || CertificateError::Other(OtherError(Arc::new(NameNotAllowed))).into();
                return if names.admits(issued) { Ok(member) } else { Err(refusal()) };
            }
            _ => {}
        }
        if (user.is_some() || admits_all) && is_from(&self.clients) && self.policy.client_names.admits(issued)
        {
            return Ok(Some(Certified { subject: None, name: user }));
        }
        if self.ignores_unknown_issuers(roles) { Ok(None) } else { verify(&self.all).map(|()| None) }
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

/// A member's certificate has none of the [`AllowedNames`].
#[derive(Debug, thiserror::Error)]
#[error("it lacks the name in --peer-cert-allowed-cn or --peer-cert-allowed-hostname")]
struct NameNotAllowed;

fn first_of(chain: &[CertificateDer<'_>]) -> Result<Issued, rustls::Error> {
    let own = chain.first().ok_or(rustls::Error::NoCertificatesPresented)?;
    Ok(Issued::parse(own).ok_or(CertificateError::BadEncoding)?)
}

/// The error for a call to the member `id` that was answered by the holder of another certificate.
fn other_subject(id: NodeId, found: Option<Subject>) -> rustls::Error {
    let expected = ServerName::try_from(Subject::Node(id).name()).expect("a subject's name is a DNS name");
    let presented = found.iter().map(|subject| format!("{:?}", subject.name())).collect();
    CertificateError::NotValidForNameContext { expected, presented }.into()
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
