//! Logins, and what callers without one can cost. `security/access.rs` tests who may do what.

use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::auth_client::AuthClient;
use consensusctl_client::proto::{ANONYMOUS, Bearer, TOKEN, key_of_password};
use consensusctl_client::{Client, Options, User, sign_token, unix_seconds};
use consensusctl_core::NodeId;
use consensusctl_kv::KeyDerivation;
use consensusctl_kv::{AuthOp, AuthResult, KvError, Token};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Request;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::rig::{Served, channel, http, kv, put, start};

fn root(password: &str) -> User {
    User { name: "root".to_owned(), password: password.to_owned() }
}

/// A node at which `root` has the password `secret`, and auth is enabled.
async fn protected() -> (Served, AuthClient<Channel>) {
    let node = start(false).await;
    let mut auth = AuthClient::new(channel(&node.address).await);
    let User { name, password } = root("secret");
    auth.user_add(pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() })
        .await
        .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    (node, auth)
}

async fn log_in(mut auth: AuthClient<Channel>, User { name, password }: User) -> Result<String, String> {
    let response = auth.authenticate(pb::AuthenticateRequest { name, password }).await;
    response.map(|response| response.into_inner().token).map_err(|status| status.message().to_owned())
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(TOKEN, token.parse().unwrap());
    request
}

async fn put_with(node: &Served, token: &str) -> Result<(), String> {
    let request = with_token(token, pb::PutRequest::from(put("a", "1")));
    kv(node).await.put(request).await.map(drop).map_err(|status| status.message().to_owned())
}

async fn challenge(node: &Served) -> consensusctl_kv::Challenge {
    let client = Client::connect(&[&node.address], Options::default()).await.unwrap();
    match client.auth(AuthOp::Challenge("root".to_owned())).await.unwrap() {
        AuthResult::Challenge(challenge) => challenge,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn wrong_passwords_lock_nobody_out() {
    let (node, auth) = protected().await;
    let mut guesses = JoinSet::new();
    for guess in 0..1000 {
        guesses.spawn(log_in(auth.clone(), root(&guess.to_string())));
    }
    for _ in 0..8 {
        assert_eq!(guesses.join_next().await.unwrap().unwrap(), Err(KvError::AuthFailed.to_string()));
    }
    let token = log_in(AuthClient::new(channel(&node.address).await), root("secret")).await.unwrap();
    assert_eq!(put_with(&node, &token).await, Ok(()));
    while guesses.try_join_next().is_some() {}
    assert!(guesses.len() > 500, "the login has waited for {} guesses", 1000 - guesses.len());
}

#[tokio::test]
async fn connections_that_have_failed_share_one_flow() {
    const CONNECTIONS: usize = 16;
    let (node, _) = protected().await;
    let mut guesses = JoinSet::new();
    let connect = async |_| {
        let auth = AuthClient::new(channel(&node.address).await);
        log_in(auth.clone(), root("wrong")).await.unwrap_err();
        auth
    };
    for auth in join_all((0..CONNECTIONS).map(connect)).await {
        (0..20).for_each(|_| drop(guesses.spawn(log_in(auth.clone(), root("wrong")))));
    }
    guesses.join_next().await.unwrap().unwrap().unwrap_err();
    let auth = AuthClient::new(channel(&node.address).await);
    while guesses.try_join_next().is_some() {}
    log_in(auth, root("secret")).await.unwrap();
    let ahead = std::iter::from_fn(|| guesses.try_join_next()).count();
    assert!(ahead < CONNECTIONS / 2, "the login has waited for {ahead} guesses");
}

/// Sends large, malformed messages without valid credentials. An authentication error instead of a decoding error shows
/// that the server did not decode them.
#[tokio::test]
async fn a_large_message_is_not_read_before_its_caller_has_logged_in() {
    let (node, auth) = protected().await;
    let token = log_in(auth, root("secret")).await.unwrap();
    for compression in [None, Some(CompressionEncoding::Gzip)] {
        let call = async |token: &str| {
            let mut grpc = tonic::client::Grpc::new(channel(&node.address).await);
            if let Some(compression) = compression {
                grpc = grpc.send_compressed(compression);
            }
            grpc.ready().await.unwrap();
            let message = pb::PutRequest { key: vec![0xff; 100_000].into(), ..Default::default() };
            let path = "/etcdserverpb.KV/Txn".parse().unwrap();
            let codec = tonic_prost::ProstCodec::default();
            let answer: Result<tonic::Response<pb::TxnResponse>, _> =
                grpc.unary(with_token(token, message), path, codec).await;
            answer.unwrap_err().message().to_owned()
        };
        assert_eq!(call(ANONYMOUS).await, KvError::UserEmpty.to_string());
        assert_eq!(call("forged").await, KvError::InvalidAuthToken.to_string());
        assert!(call(&token).await.contains("decode"));
    }
    let urls = format!(r#"{{"peerURLs": [{}""]}}"#, r#""","#.repeat(1000));
    let (_, error) = http(&node.address, "POST /v3/cluster/member/add", &urls).await;
    assert!(error.contains("request is too large"), "{error}");
    let (_, error) = http(&node.address, "POST /v3/kv/range", &"[".repeat(20_000)).await;
    assert!(error.contains(&KvError::UserEmpty.to_string()), "{error}");
}

/// Checks that invalid tokens are rate-limited. A client can derive a token from a password by itself, so each forged
/// token is a password guess.
#[tokio::test]
async fn guesses_by_token_are_slow_however_many_come_at_once() {
    let (node, _) = protected().await;
    let validity = challenge(&node).await.validity;
    let key = key_of_password("wrong".to_owned(), &[0; 16]);
    let forged =
        |seed| Bearer::Token(Token::new("root".to_owned(), &key, validity, u64::MAX, [seed; 32])).to_text();
    let tokens = (0..10).map(forged).collect::<Vec<_>>();
    let began = Instant::now();
    for refused in join_all(tokens.iter().map(|token| put_with(&node, token))).await {
        assert_eq!(refused, Err(KvError::InvalidAuthToken.to_string()));
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "ten guesses took {:?}", began.elapsed());
}

/// As guesses, these tokens would take over three minutes.
#[tokio::test]
async fn outdated_tokens_are_refused_without_a_pause_and_without_a_test_of_their_key() {
    let (node, _) = protected().await;
    let challenge = challenge(&node).await;
    let key = key_of_password("secret".to_owned(), &challenge.salt);
    let token = |salt, number: u128| {
        let seed = Token::seed_naming(salt, number.to_le_bytes());
        Bearer::Token(Token::lasting(600, "root".to_owned(), &key, challenge.validity, unix_seconds(), seed))
            .to_text()
    };
    assert_eq!(put_with(&node, &token(&challenge.salt, 0)).await, Ok(()));
    let client = kv(&node).await;
    let puts = (0..1000).map(async |number| {
        client.clone().put(with_token(&token(&[0; 16], number), pb::PutRequest::from(put("a", "1")))).await
    });
    for refused in tokio::time::timeout(crate::support::TIMEOUT, join_all(puts)).await.unwrap() {
        assert_eq!(refused.unwrap_err().message(), KvError::InvalidAuthToken.to_string());
    }
}

#[tokio::test]
async fn old_tokens_and_delegations_from_the_log_are_refused() {
    let (node, _) = protected().await;
    let challenge = challenge(&node).await;
    let token = sign_token(root("secret"), (challenge, KeyDerivation::Argon2), 600).await;
    assert_eq!(put_with(&node, &Bearer::Token(token.clone()).to_text()).await, Ok(()));
    let key = key_of_password("secret".to_owned(), &challenge.salt);
    let old = Token::new(
        "root".to_owned(),
        &key,
        consensusctl_kv::Validity { clock: 0, ..challenge.validity },
        1,
        [1; 32],
    );
    for (bearer, error) in [
        (Bearer::Token(old), KvError::InvalidAuthToken),
        (Bearer::ReadOnly(token.delegate_to(NodeId(1))), KvError::InvalidAuthToken),
        (Bearer::ReadOnly(token.read_only_at(NodeId(1))), KvError::PermissionDenied),
        // Replica 2 has received this proof, and tries it here.
        (Bearer::ReadOnly(token.read_only_at(NodeId(2))), KvError::InvalidAuthToken),
    ] {
        assert_eq!(put_with(&node, &bearer.to_text()).await, Err(error.to_string()), "{bearer:?}");
    }
    // Otherwise, a replica that lies could change the primary at will.
    let request = with_token(
        &Bearer::ReadOnly(token.read_only_at(NodeId(1))).to_text(),
        pb::MoveLeaderRequest { target_id: 1 },
    );
    let refused = pb::maintenance_client::MaintenanceClient::new(channel(&node.address).await)
        .move_leader(request)
        .await;
    assert_eq!(refused.unwrap_err().message(), KvError::PermissionDenied.to_string());
}

#[tokio::test]
async fn callers_without_a_login_get_nothing_ordered() {
    let (node, _) = protected().await;
    let last = async || node.node.handle.status(false).await.unwrap().replica.last;
    let before = last().await;
    let client = kv(&node).await;
    let anonymous = (0..100).map(|_| async { client.clone().put(pb::PutRequest::from(put("a", "1"))).await });
    for refused in join_all(anonymous).await {
        assert_eq!(refused.unwrap_err().message(), KvError::UserEmpty.to_string());
    }
    assert_eq!(put_with(&node, "nonsense").await, Err(KvError::InvalidAuthToken.to_string()));
    assert!(last().await <= before + 1, "only the node's vote on the time");
}

#[tokio::test]
async fn nobody_gets_the_empty_password() {
    let (node, mut auth) = protected().await;
    let token = log_in(auth.clone(), root("secret")).await.unwrap();
    let call = format!("POST /v3/auth/user/changepw\nAuthorization: {token}\r\n");
    let (status, body) = http(&node.address, &call, r#"{"name":"root","hashedPassword":"JDJh"}"#).await;
    assert!(status == 400 && body.contains("hashedPassword is not supported"), "{status} {body}");
    let empty = pb::AuthUserChangePasswordRequest { name: "root".to_owned(), ..Default::default() };
    auth.user_change_password(with_token(&token, empty)).await.unwrap();
    assert_eq!(log_in(auth, root("")).await, Err(KvError::AuthFailed.to_string()));
    let own = sign_token(root(""), (challenge(&node).await, KeyDerivation::Argon2), 600).await;
    assert_eq!(
        put_with(&node, &Bearer::Token(own).to_text()).await,
        Err(KvError::InvalidAuthToken.to_string())
    );
}
