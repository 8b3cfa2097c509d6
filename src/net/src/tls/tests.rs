use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::server::Connected as _;
use tonic::transport::{ClientTlsConfig, Endpoint};

use super::*;

fn credentials(ca: &CertificateAuthority, id: u64) -> Credentials {
    Credentials::of(Subject::Node(NodeId(id)), &ca.issue_to_node(NodeId(id), ["127.0.0.1"]).unwrap()).unwrap()
}

fn calling(caller: &Credentials, id: u64) -> impl FnOnce(Endpoint) -> Endpoint {
    move |endpoint| caller.to_node(NodeId(id), endpoint).unwrap().0
}

/// Makes a TLS connection to a listener that has the credentials `server`.
///
/// Returns the server's result, which identifies the client, and then the client's result.
async fn connect(
    server: &Credentials,
    client: impl FnOnce(Endpoint) -> Endpoint,
) -> (Result<PeerIdentity, String>, Result<(), String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    let endpoint = client(Endpoint::from_shared(address).unwrap());
    let accepted = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = accept(stream.into(), &server.server(), Roles::All)
            .await
            .map_err(|error| problem(&error).unwrap().to_string())?;
        // In TLS 1.3, the caller sends its certificate after it has accepted the other one.
        let _ = stream.write_all(b"").await;
        Ok(stream.connect_info())
    };
    let (accepted, connected) = tokio::join!(accepted, endpoint.connect());
    (accepted, connected.map(drop).map_err(|error| problem(&error).unwrap().to_string()))
}

#[tokio::test]
async fn nodes_of_one_ca_recognize_each_other() {
    let ca = CertificateAuthority::generate().unwrap();
    // As after a restart.
    let ca = CertificateAuthority::from_pem(&ca.to_pem()).unwrap();
    let one = credentials(&ca, 1);
    let two = credentials(&ca, 12);
    let (caller, connected) = connect(&one, calling(&two, 1)).await;
    assert_eq!(connected, Ok(()));
    let caller = caller.unwrap();
    assert!(caller.is(Subject::Node(NodeId(12))));
    assert!(![1, 2, 121].iter().any(|id| caller.is(Subject::Node(NodeId(*id)))));

    let (caller, connected) = connect(&one, calling(&two, 2)).await;
    assert_eq!(caller.unwrap_err(), "it does not accept this node's certificate");
    assert_eq!(connected.unwrap_err(), "its certificate is that of node-1: check the members' addresses");
}

/// A host can have any name, even that of another node or of the operator.
#[tokio::test]
async fn the_name_of_a_host_gives_its_node_no_rights() {
    let ca = CertificateAuthority::generate().unwrap();
    let one = credentials(&ca, 1);
    for host in [
        "node-3",
        "operator",
        "operator.consensusctl.internal",
        "Node-3.ConsensusCtl.internal.",
        "*.consensusctl.internal",
    ] {
        let issued = ca.issue_to_node(NodeId(2), [host]).unwrap();
        let two = Credentials::of(Subject::Node(NodeId(2)), &issued).unwrap();
        let caller = connect(&one, calling(&two, 1)).await.0.unwrap();
        assert!(caller.is(Subject::Node(NodeId(2))));
        assert!(!caller.is(Subject::Node(NodeId(3))) && !caller.is(Subject::Operator), "{host}");
    }
}

#[tokio::test]
async fn another_ca_is_refused_by_both_ends() {
    let [ours, theirs] = [(); 2].map(|()| CertificateAuthority::generate().unwrap());
    let one = credentials(&ours, 1);
    let two = credentials(&theirs, 2);
    let (caller, connected) = connect(&one, calling(&two, 1)).await;
    assert_eq!(caller.unwrap_err(), "it does not accept this node's certificate");
    assert_eq!(connected.unwrap_err(), "its certificate is from another cluster's CA");

    // A caller that trusts the port, but has a certificate of its own making.
    let trusting = ClientTlsConfig::new()
        .ca_certificate(tonic::transport::Certificate::from_pem(ours.certificate()))
        .domain_name("node-1.consensusctl.internal");
    let forged = theirs.issue_to_node(NodeId(2), ["127.0.0.1"]).unwrap();
    let identity = tonic::transport::Identity::from_pem(&forged, &forged);
    let (caller, _) = connect(&one, |it| it.tls_config(trusting.clone().identity(identity)).unwrap()).await;
    assert_eq!(caller.unwrap_err(), "its certificate is from another cluster's CA");

    // Without a certificate, it is a client.
    let (caller, connected) = connect(&one, |it| it.tls_config(trusting).unwrap()).await;
    assert_eq!(connected, Ok(()));
    assert!(!caller.unwrap().is(Subject::Node(NodeId(2))));
}

#[tokio::test]
async fn a_connection_without_tls_is_accepted_unchanged() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"GET").await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let mut stream = accept(
        stream.into(),
        &credentials(&CertificateAuthority::generate().unwrap(), 1).server(),
        Roles::All,
    )
    .await
    .unwrap();
    let mut read = [0; 3];
    stream.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"GET");
    assert!(!stream.connect_info().is(Subject::Node(NodeId(1))));
}

#[test]
fn incomplete_credentials_are_refused() {
    let ca = CertificateAuthority::generate().unwrap();
    let one = ca.issue_to_node(NodeId(1), ["host-1"]).unwrap();
    let two = ca.issue_to_node(NodeId(2), ["[::1]"]).unwrap();
    let key = |text: &str| text.split_at(text.find("-----BEGIN CERT").unwrap()).0.to_owned();
    for text in ["", "-----BEGIN", &ca.to_pem(), ca.certificate(), &key(&one)] {
        assert!(
            matches!(Credentials::of(Subject::Node(NodeId(1)), text), Err(InvalidCredentials::Incomplete)),
            "{text}"
        );
    }
    assert!(matches!(
        Credentials::of(Subject::Node(NodeId(1)), &two),
        Err(InvalidCredentials::OtherSubject(_))
    ));
    let mixed = one.replace(&key(&one), &key(&two));
    assert!(
        matches!(Credentials::of(Subject::Node(NodeId(1)), &mixed), Err(InvalidCredentials::Tls(_))),
        "another node's key"
    );
}

#[test]
fn a_role_needs_both_its_issuer_and_its_subject() {
    use rustls::pki_types::pem::PemObject as _;
    let [peers, clients] = [(); 2].map(|()| CertificateAuthority::generate().unwrap());
    let subjects = Subjects {
        member_pattern: Some("db-{id}.example.com".to_owned()),
        members: [(NodeId(3), "old.example.com".to_owned())].into(),
        operators: ["admin".to_owned()].into(),
        clients: ["alice", "*"].map(str::to_owned).into(),
    };
    let policy = TrustPolicy {
        member_ca: peers.certificate().to_owned(),
        operator_ca: peers.certificate().to_owned(),
        client_ca: Some(clients.certificate().to_owned()),
        subjects: Some(subjects),
        ..TrustPolicy::default()
    };
    let trust = trust::Trust::new(policy).unwrap();
    for (ca, name, hosts, role) in [
        (&peers, "x", "DB-2.example.com", "node-2"),
        (&peers, "x", "old.example.com", "node-3"),
        (&peers, "x", "db-3.example.com", "none"),
        (&peers, "x", "db-02.example.com", "none"),
        (&peers, "x", "db-1001.example.com", "none"),
        (&peers, "x", "*.example.com", "none"),
        (&peers, "db-2.example.com", "", "none"),
        (&peers, "admin", "db-1.example.com db-2.example.com", "none"),
        (&peers, "admin", "", "operator"),
        (&peers, "alice", "admin", "none"),
        (&clients, "alice", "db-2.example.com", "alice"),
        (&clients, "admin", "", "no user"),
        (&clients, "root", "", "no user"),
        (&clients, "*", "", "no user"),
    ] {
        let pem = ca.issue_to_client(name, hosts.split_whitespace().map(str::to_owned).collect()).unwrap();
        let chain = [rustls::pki_types::CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()];
        let found = trust
            .identify(&chain, &trust::Presenter::Caller { roles: Roles::All, claimed: NodeId(9) })
            .unwrap()
            .map_or("none".to_owned(), |holder| {
                holder
                    .subject
                    .map(|subject| subject.to_string())
                    .or(holder.name)
                    .unwrap_or("no user".to_owned())
            });
        assert_eq!(found, role, "{name} with {hosts}");
    }
}

#[test]
fn no_revocation_list_in_a_file_is_overlooked() {
    let key = rcgen::KeyPair::generate().unwrap();
    let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), key);
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2021, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&issuer).unwrap().pem().unwrap();
    let count =
        |text: String| CrlFile { path: "list".into(), contents: text.into() }.parse().map(|it| it.len()).ok();
    assert_eq!(count(format!("\u{feff}{list}{list}")), Some(2));
    assert_eq!(count(format!("{list}  {list}")), Some(2));
    assert_eq!(count(format!("{}{list}", &list[1..])), None);
}

/// A starting node does both at once.
#[test]
fn a_node_calls_its_peers_while_it_learns_revocations() {
    let calling_node = credentials(&CertificateAuthority::generate().unwrap(), 1);
    let learning_node = calling_node.clone();
    let (finish, finished) = std::sync::mpsc::channel();
    let learning = std::thread::spawn(move || {
        for sync in [RevocationSync::NoQuorum, RevocationSync::Complete].into_iter().cycle().take(5000) {
            learning_node.share_revocations(&Revocations::default(), sync);
        }
    });
    std::thread::spawn(move || {
        while !learning.is_finished() {
            let _ = calling_node.to_node(NodeId(2), Endpoint::from_static("https://127.0.0.1:1"));
        }
        finish.send(learning.join().is_ok())
    });
    assert_eq!(finished.recv_timeout(std::time::Duration::from_mins(1)), Ok(true));
}
