use std::path::Path;

use consensusctl_core::{Scheme, SecretKey};

use super::*;

fn signing(text: &str) -> Result<ClusterConfig, ConfigError> {
    Draft::parse(text, Path::new("cluster.toml"), Some(consensusctl_protocols::pbft())).map(Draft::into_new)
}

/// The text of a public key derived from `number`.
fn key(number: u8) -> String {
    SecretKey::from_seed(Scheme::Ed25519, [number; 32]).public().to_string()
}

fn member(id: u64, more: &str) -> String {
    format!("[[member]]\nid = {id}\naddress = \"a:{id}\"\n{more}\n")
}

fn client(id: u64, number: u8) -> String {
    format!("[[client]]\nid = {id}\npublic_key = \"{}\"\n", key(number))
}

fn parse(text: &str) -> Result<ClusterConfig, ConfigError> {
    consensusctl_protocols::register();
    Draft::parse(text, Path::new("cluster.toml"), None).map(Draft::into_new)
}

fn defaults(cluster_id: u64) -> ClusterConfig {
    ClusterConfig { cluster_id, ..ClusterConfig::defaults(consensusctl_protocols::raft()) }
}

fn refused(text: &str) -> String {
    parse(text).unwrap_err().to_string()
}

#[test]
fn an_empty_file_means_the_defaults() {
    let config = parse("").unwrap();
    assert_eq!(config, defaults(config.cluster_id));
    let addresses: Vec<&str> = config.members.iter().map(|member| member.address.as_str()).collect();
    let expected = ["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003", "127.0.0.1:5004", "127.0.0.1:5005"];
    assert_eq!(addresses, expected);
}

#[test]
fn the_documented_example_equals_the_defaults() {
    let text = include_str!("../../cluster.toml");
    let config = parse(text).unwrap();
    assert_eq!(config, defaults(config.cluster_id));
    // The example shows every option of every protocol.
    for entry in [consensusctl_protocols::raft(), consensusctl_protocols::pbft()] {
        let shown = text.parse::<toml::Table>().unwrap()[entry.name].as_table().unwrap().clone();
        assert_eq!(shown, (entry.default_options)());
    }
}

#[test]
fn a_written_configuration_is_read_back_unchanged() {
    let mut config = parse("name = \"a\"\nnodes = 3\nbase_port = 7001\nlog = \"debug\"").unwrap();
    config.data_dir = Some("/var/lib/a \"b\"".into());
    assert_eq!(parse(&config.to_toml()).unwrap(), config);
}

#[test]
fn invalid_files_are_refused_with_line_and_reason() {
    let cases = [
        ("nodes = 3\nport = 1", "cluster.toml:2: unknown field `port`"),
        ("nodes = 0", "cluster.toml:1: nodes must be between 1 and 31"),
        (
            "\nbase_port = 65534",
            "cluster.toml:2: cannot use 5 ports starting at 65534: ports range from 1 to 65535",
        ),
        ("protocol = \"paxos\"", "cluster.toml:1: unknown protocol paxos; known protocols: raft, pbft"),
        (
            "name = \"../x\"",
            "cluster.toml:1: a name has 1 to 64 letters, digits, `-`, `_` or `.`, and starts with a letter or digit",
        ),
        ("request_timeout_ms = 5", "cluster.toml:1: request_timeout_ms must be at least 100"),
        ("nodes = \"three\"", "cluster.toml:1: nodes must be a whole number, not \"three\""),
        ("nodes = 2.5", "cluster.toml:1: nodes must be a whole number, not 2.5"),
        (
            "base_port = 70000",
            "cluster.toml:1: cannot use 5 ports starting at 70000: ports range from 1 to 65535",
        ),
        ("nodes = \"5\" # five", "cluster.toml:1: \"5\" is text here: write 5, without quotes"),
        ("name = lab", "cluster.toml:1: text needs quotes: \"lab\""),
        ("nodes = 3\nhost = 10.0.0.5", "cluster.toml:2: text needs quotes: \"10.0.0.5\""),
        ("record_events = yes", "cluster.toml:1: write `true` instead of `yes`"),
        ("port = \"5\"", "cluster.toml:1: unknown field `port`"),
        ("nodes = 3\ncluster_id = 0", "cluster.toml:2: cluster_id must not be 0"),
        ("cluster_id = -1", "cluster.toml:1: cluster_id must not be negative"),
        (
            "nodes = 3\n[[member]]\nid = 1\naddress = \"a:1\"",
            "cluster.toml:1: `nodes` cannot be combined with `[[member]]`",
        ),
        (
            "[[member]]\nid = 1\naddress = \"a:1\"\n[[member]]\nid = 1\naddress = \"a:2\"",
            "cluster.toml:5: duplicate id 1",
        ),
        (
            "[[member]]\nid = 1\naddress = \"a:1\"\n[[member]]\nid = 2\naddress = \"a:1\"",
            "cluster.toml:6: duplicate address a:1",
        ),
        ("[[member]]\nid = 0\naddress = \"a:1\"", "cluster.toml:2: ids start at 1"),
        (
            "[[member]]\nid = 1\naddress = \"10.0.0.1\"",
            "cluster.toml:3: invalid address `10.0.0.1`: the port is missing; write it as in 127.0.0.1:5001",
        ),
        (
            "[[member]]\nid = 1\naddress = \"10.0.0.1:x\"",
            "cluster.toml:3: invalid address `10.0.0.1:x`: the port must be a number from 1 to 65535",
        ),
        (
            "[[member]]\nid = 1\naddress = \"10.0.0.400:1\"",
            "cluster.toml:3: invalid address `10.0.0.400:1`: the host is not a valid IPv4 address",
        ),
        (
            "[[member]]\nid = 1\naddress = \"::1:5001\"",
            "cluster.toml:3: invalid address `::1:5001`: an IPv6 address must be in brackets, as in [::1]:5001",
        ),
        ("[raft]\nheartbeat_interval_ms = 50\nheartbeat = 1", "cluster.toml:3: [raft]: heartbeat is unknown"),
        (
            "[raft]\n\nheartbeat_interval_ms = \"x\"",
            "cluster.toml:3: [raft]: heartbeat_interval_ms must be a whole number, not \"x\"",
        ),
        ("cluster_id = 0xffff_ffff_ffff_ffff\nnodes = 0", "cluster.toml:2: nodes must be between 1 and 31"),
        (
            "[raft]\nheartbeat_interval_ms = 500",
            "cluster.toml:2: [raft]: election_timeout_min_ms (300) must be at least three times heartbeat_interval_ms \
             (500): one or two lost heartbeats must not start an election",
        ),
        (
            "[raft]\n\nmax_inflight_pieces = 5000000000",
            "cluster.toml:3: [raft]: max_inflight_pieces is invalid: invalid value: integer `5000000000`, expected u32",
        ),
        ("segment_bytes = 65536", "cluster.toml:1: segment_bytes must be at least 2097152"),
        ("[[member]]\nid = 1\nadress = \"a:1\"", "cluster.toml:3: unknown field `adress`"),
    ];
    for (text, expected) in cases {
        let message = refused(text);
        // After an unknown field, all known fields are listed.
        let message = message.split(", expected one of ").next().unwrap();
        assert_eq!(message, expected, "{text:?}");
    }
}

#[test]
fn json_is_refused_with_a_hint_to_write_toml() {
    let error = parse("{\"nodes\": [{\"id\": 1, \"port\": 5001}]}").unwrap_err();
    assert_eq!(error.to_string(), "cluster.toml:1: this file is JSON, but the configuration must be TOML");
    assert_eq!(
        error.hint.unwrap(),
        "write it as TOML: `protocol = \"raft\"` and, for each node, a section `[[member]]` with `id = 1` and `address = \
         \"127.0.0.1:5001\"`; cluster.toml at the top of the repository shows all settings"
    );
}

#[test]
fn a_file_without_an_id_can_only_create_a_new_cluster() {
    consensusctl_protocols::register();
    let draft = |text: &str| Draft::parse(text, Path::new("lab/cluster.toml"), None).unwrap();
    assert_eq!(draft("").named_id(), None);
    assert_ne!(draft("").into_new().cluster_id, draft("").into_new().cluster_id);
    let error = draft("nodes = 3").into_existing().unwrap_err();
    assert_eq!(
        error.to_string(),
        "lab/cluster.toml: has no cluster_id, which distinguishes this cluster from others with the same members"
    );
    assert_eq!(
        error.hint.unwrap(),
        "add one with `consensusctl cluster new lab/cluster.toml`, then copy the file to every host of the cluster"
    );
    let named = draft("cluster_id = 0x1f");
    assert_eq!((named.named_id(), named.into_existing().unwrap().cluster_id), (Some(31), 31));
}

#[test]
fn an_id_is_inserted_or_replaced_without_changing_the_rest_of_the_file() {
    consensusctl_protocols::register();
    let path = Path::new("cluster.toml");
    let shape = "# Ours.\nname = \"lab\" # and so on\n[raft]\nheartbeat_interval_ms = 60\n";
    let first = with_cluster_id(shape, path, 7, 5).unwrap();
    assert_eq!(first, format!("created_ms = 5\ncluster_id = 0x0000000000000007\n\n{shape}"));
    let second =
        with_cluster_id("nodes = 3\ncluster_id = 12 # once\ncreated_ms = 5\n", path, u64::MAX >> 1, 6)
            .unwrap();
    assert_eq!(second, "created_ms = 6\nnodes = 3\ncluster_id = 0x7fffffffffffffff # once\n");
    assert_eq!(parse(&second).unwrap().cluster_id, u64::MAX >> 1);
    assert!(with_cluster_id("nodes = x", path, 7, 5).is_err());
}

#[test]
fn written_keys_are_read_back_unchanged() {
    let text = [
        member(1, &format!("public_key = \"{}\"\nkey_file = \"keys/node-1.key\"", key(1))),
        member(2, &format!("public_key = \"{}\"", key(2).to_uppercase())),
        client(1002, 4),
        client(1001, 3),
    ];
    let config = signing(&text.concat()).unwrap();
    assert_eq!(config.public_keys().into_keys().collect::<Vec<_>>(), [1, 2, 1001, 1002].map(NodeId));
    assert_eq!(config.members[1].public_key.unwrap().to_string(), key(2));
    assert_eq!(signing(&config.to_toml()).unwrap(), config);
}

#[test]
fn paths_of_key_files_are_relative_to_the_configuration() {
    let text = member(1, &format!("public_key = \"{}\"\nkey_file = \"keys/1\"", key(1)));
    let config =
        Draft::parse(&text, Path::new("/etc/lab/cluster.toml"), Some(consensusctl_protocols::pbft()))
            .unwrap()
            .into_new();
    assert_eq!(config.members[0].key_file.as_deref(), Some(Path::new("/etc/lab/keys/1")));
    // An absolute path stays the same wherever the configuration is written.
    let again = Draft::parse(
        &config.to_toml(),
        Path::new("/var/x/cluster.toml"),
        Some(consensusctl_protocols::pbft()),
    )
    .unwrap()
    .into_new();
    assert_eq!(again.members, config.members);
}

#[test]
fn changing_ports_keeps_the_keys() {
    let named = |number| format!("public_key = \"{}\"", key(number));
    let mut config = signing(&[member(1, &named(1)), member(2, &named(2))].concat()).unwrap();
    config.set_local_members(7001, 3);
    let keys: Vec<_> =
        config.members.iter().map(|member| member.public_key.map(|key| key.to_string())).collect();
    assert_eq!(keys, [Some(key(1)), Some(key(2)), None]);
}

#[test]
fn inconsistent_keys_are_refused_with_line_and_reason() {
    let named = |number| format!("public_key = \"{}\"", key(number));
    let cases = [
        (
            member(1, "public_key = \"12\""),
            "cluster.toml:4: public_key: a key must have 64 hexadecimal digits",
        ),
        (
            member(1, &named(1)) + &member(2, &named(1)),
            "cluster.toml:8: member 2 has the same key as member 1: each needs its own",
        ),
        (
            member(1, &named(1)) + &client(1001, 1),
            "cluster.toml:7: client 1001 has the same key as member 1: each needs its own",
        ),
        (
            member(1, &named(1)) + &member(2, ""),
            "cluster.toml: member 2 has no public_key, but others do: set it for all members or for none",
        ),
        (
            member(1, "key_file = \"x\""),
            "cluster.toml:4: `key_file` without `public_key`: the other nodes need the public key",
        ),
        (
            member(1, "") + &client(1000, 1),
            "cluster.toml:6: client ids start at 1001; lower ids are for members",
        ),
        (client(1001, 1) + &client(1001, 2), "cluster.toml:5: duplicate client id 1001"),
        (
            member(1001, &named(1)),
            "cluster.toml: member id 1001 is too high: ids from 1001 on are for clients",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(signing(&text).unwrap_err().to_string(), expected, "{text:?}");
    }
    let raft = refused(&member(1, &named(1)));
    assert_eq!(raft, "cluster.toml:4: raft does not use keys: remove them");
    assert_eq!(refused(&client(1001, 1)), "cluster.toml:3: raft does not use keys: remove them");
}

#[test]
fn a_list_of_clients_shuts_out_all_others() {
    let pki = "[pki.members]\nca = 'c'\nsubject = 'n{id}'\ncert = 'c'\nkey = 'k'\n\
               [pki.operators]\nca = 'c'\nsubjects = ['admin']\ncert = 'c'\nkey = 'k'\n";
    let clients = "[pki.clients]\nca = 'c'\nsubjects = ['app']\n";
    assert_eq!(parse(pki).unwrap().client_tls, ClientPolicy::Optional);
    let modes = ClientPolicy::ALL.map(|mode| format!("[client_tls]\nmode = '{}'", mode.name()));
    for section in modes.iter().map(String::as_str).chain([""]) {
        let config = parse(&[pki, clients, section].concat()).unwrap();
        assert_eq!(config.client_tls, ClientPolicy::Certificate, "{section}");
    }
    let error = parse(&[pki, clients, "[client_tls]\ninsecure = true"].concat()).unwrap_err();
    assert!(error.message.contains("only clients with a certificate"), "{error}");
}
