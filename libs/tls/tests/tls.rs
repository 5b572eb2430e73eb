//! Connections between nodes of a cluster, on real sockets and with real certificates.

#![allow(clippy::unwrap_used)]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plinth_runtime::{Listener, Runtime, Stream};
use plinth_tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, Callers, ClientConfig, ClientFiles, ClientPolicy,
    Credentials, CredentialsError, Issued, KEY_FILE, PemFiles, Plaintext, Role, TlsNetwork, Trust,
    UserAcceptor,
};
use rcgen::KeyPair;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{HandshakeKind, NamedGroup};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

fn authority() -> Authority {
    Authority::new("test", &Runtime::real()).unwrap()
}

/// Writes what a node of an authority needs.
fn equip(directory: &Path, authority: &Authority) {
    let Issued { certificate, key } = authority.issue("node-1", &["localhost".to_owned()]).unwrap();
    let ca = authority.certificate().unwrap().certificate;
    for (name, text) in [(CA_FILE, ca), (CERTIFICATE_FILE, certificate), (KEY_FILE, key)] {
        std::fs::write(directory.join(name), text).unwrap();
    }
}

fn network(directory: &Path, callers: Callers, plaintext: Plaintext) -> Runtime {
    let credentials = Credentials::read(directory, callers).unwrap();
    let tls = |plain| Arc::new(TlsNetwork::new(plain, credentials, plaintext)) as _;
    Runtime::real().with_network(tls)
}

async fn listen(runtime: &Runtime) -> (Listener, String) {
    let listener = runtime.network().bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Sends a word to the peer, and reads the answer.
async fn exchange(mut stream: Stream) -> io::Result<String> {
    stream.write_all(b"hello").await?;
    stream.flush().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// Answers one word.
async fn answer(mut listener: Listener) -> io::Result<String> {
    let (mut stream, _) = listener.accept().await?;
    let mut word = [0; 5];
    stream.read_exact(&mut word).await?;
    stream.write_all(b"good day").await?;
    stream.shutdown().await?;
    Ok(String::from_utf8_lossy(&word).into_owned())
}

async fn talk(caller: &Runtime, called: &Runtime) -> (io::Result<String>, io::Result<String>) {
    let (listener, address) = listen(called).await;
    let call = async { exchange(caller.network().connect(&address).await?).await };
    tokio::join!(call, answer(listener))
}

#[tokio::test]
async fn nodes_of_a_cluster_talk_whatever_their_addresses_are() {
    let directory = tempfile::tempdir().unwrap();
    equip(directory.path(), &authority());
    let node = network(directory.path(), Callers::Services, Plaintext::Refused);
    assert_eq!(node.network().scheme(), "https");
    // The certificate does not name 127.0.0.1.
    let (told, heard) = talk(&node, &node).await;
    assert_eq!((told.unwrap(), heard.unwrap()), ("good day".to_owned(), "hello".to_owned()));
}

#[tokio::test]
async fn nodes_use_the_cheapest_key_exchange() {
    let directory = tempfile::tempdir().unwrap();
    equip(directory.path(), &authority());
    let files = PemFiles::read(directory.path()).unwrap();
    let credentials =
        Credentials::new(directory.path(), files, Role::Node, Callers::Services).unwrap();
    let connector = TlsConnector::from(Arc::new(credentials.client_config()));
    let acceptor =
        UserAcceptor::new(credentials, Plaintext::Refused, ClientPolicy::default()).unwrap();

    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connect = connector.connect("localhost".try_into().unwrap(), ours);
    let (connected, _accepted) = tokio::join!(connect, acceptor.accept(Box::new(theirs), |_| {}));

    let stream = connected.unwrap();
    let (_, session) = stream.get_ref();
    assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
    assert_eq!(
        session.handshake_kind(),
        Some(HandshakeKind::Full),
        "it takes no further round trip"
    );
}

#[tokio::test]
async fn nodes_of_another_authority_are_refused_on_both_sides() {
    let [ours, theirs] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    equip(ours.path(), &authority());
    equip(theirs.path(), &authority());
    let [ours, theirs] = [ours.path(), theirs.path()]
        .map(|path| network(path, Callers::Services, Plaintext::Refused));
    let (told, heard) = talk(&theirs, &ours).await;
    assert!(told.is_err() && heard.is_err());
}

#[tokio::test]
async fn plain_text_is_refused_with_a_word_unless_it_is_allowed() {
    let directory = tempfile::tempdir().unwrap();
    equip(directory.path(), &authority());
    let strict = network(directory.path(), Callers::Anyone, Plaintext::Refused);
    let (told, heard) = talk(&Runtime::real(), &strict).await;
    let told = told.unwrap();
    assert!(told.contains("https://") && told.contains(plinth_tls::PLAINTEXT_REFUSAL));
    assert!(heard.is_err());
    let lenient = network(directory.path(), Callers::Anyone, Plaintext::Accepted);
    let (told, heard) = talk(&Runtime::real(), &lenient).await;
    assert_eq!((told.unwrap(), heard.unwrap()), ("good day".to_owned(), "hello".to_owned()));
}

#[tokio::test]
async fn while_a_cluster_switches_over_a_service_without_tls_is_called_in_plaintext() {
    let directory = tempfile::tempdir().unwrap();
    equip(directory.path(), &authority());
    let new = network(directory.path(), Callers::Services, Plaintext::Both);
    let (listener, address) = listen(&Runtime::real()).await;
    let serve = async {
        let mut listener = listener;
        // It can't make sense of a handshake, and says so as every HTTP server does.
        let (mut first, _) = listener.accept().await?;
        first.read_exact(&mut [0; 5]).await?;
        first.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await?;
        first.shutdown().await?;
        answer(listener).await
    };
    let call = async { exchange(new.network().connect(&address).await?).await };
    let (told, heard) = tokio::join!(call, serve);
    assert_eq!((told.unwrap(), heard.unwrap()), ("good day".to_owned(), "hello".to_owned()));
}

#[tokio::test]
async fn certificates_and_authorities_are_replaced_while_nodes_run() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (old, new) = (authority(), authority());
    equip(first.path(), &old);
    equip(second.path(), &old);
    let [one, other] = [first.path(), second.path()]
        .map(|path| network(path, Callers::Services, Plaintext::Refused));
    let both = format!(
        "{}{}",
        old.certificate().unwrap().certificate,
        new.certificate().unwrap().certificate
    );
    let check = async || {
        // The files are looked at once a second.
        sleep(Duration::from_millis(1_100)).await;
        for (caller, called) in [(&one, &other), (&other, &one)] {
            let (told, _) = talk(caller, called).await;
            assert_eq!(told.unwrap(), "good day");
        }
    };
    for directory in [first.path(), second.path()] {
        std::fs::write(directory.join(CA_FILE), &both).unwrap();
        check().await;
    }
    for directory in [first.path(), second.path()] {
        equip(directory, &new);
        std::fs::write(directory.join(CA_FILE), &both).unwrap();
        check().await;
    }
    // Half of a replacement fits nothing, and changes nothing.
    std::fs::write(first.path().join(KEY_FILE), old.issue("x", &[]).unwrap().key).unwrap();
    check().await;
    for directory in [first.path(), second.path()] {
        equip(directory, &new);
        check().await;
    }
}

#[test]
fn an_authority_goes_on_from_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let first = authority();
    equip(directory.path(), &first);
    let key = first.certificate().unwrap().key;
    let again = Authority::from_key("test", &key, &Runtime::real()).unwrap();
    let Issued { certificate, key } = again.issue("node-2", &[]).unwrap();
    std::fs::write(directory.path().join(CERTIFICATE_FILE), certificate).unwrap();
    std::fs::write(directory.path().join(KEY_FILE), key).unwrap();
    Credentials::read(directory.path(), Callers::Services).unwrap();
}

#[test]
fn what_can_t_be_used_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let read = || Credentials::read(directory.path(), Callers::Anyone).unwrap_err();
    assert!(read().to_string().contains(CA_FILE));
    equip(directory.path(), &authority());
    std::fs::write(directory.path().join(CA_FILE), "nonsense").unwrap();
    assert!(matches!(read(), CredentialsError::Form(_)));
}

/// Connects to a port for users, and returns the negotiated protocol and the name that the server saw.
async fn visit(
    acceptor: &UserAcceptor,
    mut client: ClientConfig,
) -> io::Result<(Vec<u8>, Option<String>)> {
    client.alpn_protocols = vec![b"h2".to_vec()];
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connect =
        TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), ours);
    let (connected, accepted) = tokio::join!(connect, acceptor.accept(Box::new(theirs), |_| {}));
    let protocol = connected?.get_ref().1.alpn_protocol().unwrap_or_default().to_vec();
    Ok((protocol, accepted?.1.map(|certificate| certificate.name)))
}

#[tokio::test(start_paused = true)]
async fn users_certificates_come_from_a_separate_authority_that_no_service_trusts() {
    let [node, user] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (cluster, users) = (authority(), Authority::new("users", &Runtime::real()).unwrap());
    let [cluster_pem, users_pem] =
        [&cluster, &users].map(|it| it.certificate().unwrap().certificate);
    equip(node.path(), &cluster);
    let Issued { certificate, key } = users.sign("ann", Role::Client, &[], 1).unwrap();
    let both = format!("{users_pem}{cluster_pem}");
    for (name, text) in [(CA_FILE, &both), (CERTIFICATE_FILE, &certificate), (KEY_FILE, &key)] {
        std::fs::write(user.path().join(name), text).unwrap();
    }
    let [of_node, of_ann] =
        [&node, &user].map(|it| Credentials::read(it.path(), Callers::Anyone).unwrap());
    let file = user.path().join("users.pem");
    let acceptor = |pem: &str| {
        std::fs::write(&file, pem).unwrap();
        let files = ClientFiles { authorities: Some(file.clone()), revoked: None };
        UserAcceptor::new(of_node.clone(), Plaintext::Refused, files.read().unwrap())
    };
    assert!(acceptor(&both).unwrap_err().to_string().contains("separate authority"));
    let acceptor = acceptor(&users_pem).unwrap();

    let as_ann = (b"h2".to_vec(), Some("ann".to_owned()));
    assert_eq!(visit(&acceptor, of_ann.client_config()).await.unwrap(), as_ann);
    let anonymous = Trust::Authorities(cluster_pem.as_bytes()).config().unwrap();
    assert_eq!(visit(&acceptor, anonymous).await.unwrap(), (b"h2".to_vec(), None));
    assert!(visit(&acceptor, of_node.client_config()).await.is_err(), "a node is not a user");
    let [ann, service] =
        [&user, &node].map(|it| network(it.path(), Callers::Services, Plaintext::Refused));
    assert!(talk(&ann, &service).await.1.is_err(), "a user is not a service");

    // A replacement that includes the cluster's authority is ignored; a valid one takes effect.
    for (pem, admits_ann) in
        [(cluster_pem, true), (authority().certificate().unwrap().certificate, false)]
    {
        let policy = ClientPolicy { authorities: vec![pem], ..ClientPolicy::default() };
        assert_eq!(acceptor.enforce(policy).is_err(), admits_ann);
        assert_eq!(visit(&acceptor, of_ann.client_config()).await.is_ok(), admits_ann);
        assert!(visit(&acceptor, of_node.client_config()).await.is_err());
    }
}

/// Opens a connection, and returns the server's end and the client's.
async fn open(acceptor: &UserAcceptor, client: &Arc<ClientConfig>) -> io::Result<(Stream, Stream)> {
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connector = TlsConnector::from(Arc::clone(client));
    let connect = connector.connect("localhost".try_into().unwrap(), ours);
    let (connected, accepted) = tokio::join!(connect, acceptor.accept(Box::new(theirs), |_| {}));
    let (mut server, _) = accepted?;
    let mut client = connected?;

    // The client stores its ticket for a resumption when it reads.
    server.write_all(b"x").await?;
    server.flush().await?;
    client.read_u8().await?;
    Ok((server, Box::new(client)))
}

/// Returns true if a read that the client does not serve fails, and false if it waits.
async fn is_cut_off((server, _): &mut (Stream, Stream)) -> bool {
    let read = tokio::time::timeout(Duration::from_secs(1), server.read_u8()).await;
    read.is_ok_and(|byte| byte.is_err())
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_closes_only_the_connections_that_it_refuses() {
    let node = tempfile::tempdir().unwrap();
    let cluster = authority();
    equip(node.path(), &cluster);
    let cluster_pem = cluster.certificate().unwrap().certificate;
    let credentials = Credentials::read(node.path(), Callers::Anyone).unwrap();
    let mut policy = ClientPolicy::default();
    let acceptor = UserAcceptor::new(credentials, Plaintext::Refused, policy.clone()).unwrap();

    let anonymous = Trust::Authorities(cluster_pem.as_bytes()).config().unwrap();
    let client_of_new_authority = |serial: u64| {
        let mut root = rcgen::CertificateParams::default();
        root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        root.distinguished_name.push(rcgen::DnType::CommonName, format!("authority {serial}"));
        let root = rcgen::CertifiedIssuer::self_signed(root, KeyPair::generate().unwrap()).unwrap();

        let mut leaf = rcgen::CertificateParams::default();
        leaf.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let chain = vec![leaf.signed_by(&key, &root).unwrap().der().clone()];
        let key = key.serialize_der().try_into().unwrap();
        let identity = CertifiedKey::from_der(chain, key, anonymous.crypto_provider()).unwrap();

        let mut client = Trust::Authorities(cluster_pem.as_bytes()).config().unwrap();
        client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        (root.pem(), Arc::new(client))
    };
    let (ann_authority, ann) = client_of_new_authority(0xa1);
    let (bob_authority, bob) = client_of_new_authority(0xb2);

    // A client that was not asked for its certificate must connect again.
    let mut unasked = open(&acceptor, &ann).await.unwrap();
    policy.authorities = vec![ann_authority.clone(), bob_authority];
    acceptor.enforce(policy.clone()).unwrap();
    assert!(is_cut_off(&mut unasked).await);

    let mut of_ann = open(&acceptor, &ann).await.unwrap();
    let mut of_bob = open(&acceptor, &bob).await.unwrap();
    let mut of_token = open(&acceptor, &Arc::new(anonymous)).await.unwrap();
    policy.authorities = vec![ann_authority];
    acceptor.enforce(policy.clone()).unwrap();
    assert!(is_cut_off(&mut of_bob).await);
    assert!(!is_cut_off(&mut of_ann).await);

    // Neither a resumed connection nor a ticket outlasts a revocation.
    open(&acceptor, &ann).await.unwrap();
    let mut resumed = open(&acceptor, &ann).await.unwrap();
    policy.revoked.insert("a1".to_owned());
    acceptor.enforce(policy).unwrap();
    assert!(is_cut_off(&mut of_ann).await);
    assert!(is_cut_off(&mut resumed).await);
    assert!(open(&acceptor, &ann).await.is_err());
    assert!(!is_cut_off(&mut of_token).await);
}
