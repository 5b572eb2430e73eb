//! Connections between nodes of a cluster, on real sockets and with real certificates.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::time::Duration;

use plinth_runtime::{Listener, Runtime, Stream};
use plinth_tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, Callers, ClientConfig, Credentials, CredentialsError,
    Issued, KEY_FILE, PemFiles, Plaintext, Role, TlsNetwork, Trust, UserAcceptor,
};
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
    let tls = |plain| std::sync::Arc::new(TlsNetwork::new(plain, credentials, plaintext)) as _;
    Runtime::real().with_network(tls)
}

async fn listen(runtime: &Runtime) -> (Listener, String) {
    let listener = runtime.network().bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Sends a word to the peer, and reads the answer.
async fn exchange(mut stream: Stream) -> std::io::Result<String> {
    stream.write_all(b"hello").await?;
    stream.flush().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// Answers one word.
async fn answer(mut listener: Listener) -> std::io::Result<String> {
    let (mut stream, _) = listener.accept().await?;
    let mut word = [0; 5];
    stream.read_exact(&mut word).await?;
    stream.write_all(b"good day").await?;
    stream.shutdown().await?;
    Ok(String::from_utf8_lossy(&word).into_owned())
}

async fn talk(
    caller: &Runtime,
    called: &Runtime,
) -> (std::io::Result<String>, std::io::Result<String>) {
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
    let connector = TlsConnector::from(std::sync::Arc::new(credentials.client_config()));
    let acceptor = UserAcceptor::new(credentials, Plaintext::Refused, None).unwrap();

    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connect = connector.connect("localhost".try_into().unwrap(), ours);
    let (connected, _accepted) = tokio::join!(connect, acceptor.accept(Box::new(theirs)));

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
) -> std::io::Result<(Vec<u8>, Option<String>)> {
    client.alpn_protocols = vec![b"h2".to_vec()];
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let connect = TlsConnector::from(std::sync::Arc::new(client))
        .connect("localhost".try_into().unwrap(), ours);
    let (connected, accepted) = tokio::join!(connect, acceptor.accept(Box::new(theirs)));
    Ok((connected?.get_ref().1.alpn_protocol().unwrap_or_default().to_vec(), accepted?.1))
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
        UserAcceptor::new(of_node.clone(), Plaintext::Refused, Some(&file))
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
        std::fs::write(&file, pem).unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(visit(&acceptor, of_ann.client_config()).await.is_ok(), admits_ann);
        assert!(visit(&acceptor, of_node.client_config()).await.is_err());
    }
}
