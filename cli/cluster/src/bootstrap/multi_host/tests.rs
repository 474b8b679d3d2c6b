//! Tests of preparing the directory of a standalone master.

use super::*;

fn args(dir: &Path, name: &str, masters: &[&str]) -> SetupOptions {
    let masters: Vec<_> = masters.iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect();
    let new_cluster =
        (!masters.is_empty()).then(|| NewCluster { masters, networking: Networking::default() });
    SetupOptions { name: name.to_owned(), dir: dir.to_owned(), address: None, new_cluster }
}

#[test]
fn master_on_the_loopback_address_listens_on_it_once() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (config, _) = prepare(&args(dir.path(), "a", &["a=127.0.0.1"]), OffsetDateTime::now_utc())?;
    assert_eq!(config.api_addresses, ["127.0.0.1:6443".parse::<SocketAddr>()?]);
    Ok(())
}

#[test]
fn masters_with_a_copied_directory_agree_on_the_cluster() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("create temp dir"));
    let now = OffsetDateTime::now_utc();
    let error =
        prepare(&args(second.path(), "b", &[]), now).expect_err("the shared directory was not copied");
    assert!(error.to_string().contains("copy"), "{error:#}");

    let (config_b, _) =
        prepare(&args(first.path(), "b", &["b=10.0.0.2", "a=10.0.0.1"]), now).expect("create cluster");
    std::fs::create_dir(shared_dir(second.path())).expect("create directory");
    for entry in std::fs::read_dir(shared_dir(first.path())).expect("read directory") {
        let entry = entry.expect("read directory entry");
        std::fs::copy(entry.path(), shared_dir(second.path()).join(entry.file_name())).expect("copy file");
    }
    let (config_a, _) = prepare(&args(second.path(), "a", &[]), now).expect("join cluster");
    assert_eq!((&config_a.cluster_id, &config_a.members), (&config_b.cluster_id, &config_b.members));
    assert_eq!([config_a.member.id, config_b.member.id], [MemberId(1), MemberId(2)]);

    let key = shared_dir(second.path()).join("ca.key");
    let saved = std::fs::read(&key).expect("read key");
    std::fs::remove_file(&key).expect("remove key");
    let incomplete = prepare(&args(second.path(), "a", &[]), now).expect_err("incomplete copy");
    assert!(incomplete.to_string().contains("ca.key is missing"), "{incomplete:#}");
    std::fs::write(&key, saved).expect("restore key");

    let unknown = prepare(&args(second.path(), "c", &[]), now).expect_err("unknown master");
    assert!(unknown.to_string().contains("masters: a, b"), "{unknown:#}");
    let other = prepare(&args(first.path(), "b", &["b=10.0.0.2"]), now).expect_err("conflicting --masters");
    assert!(other.to_string().contains("different masters"), "{other:#}");
}

#[test]
fn names_and_addresses_are_checked() {
    for invalid in ["a", "a=", "a=10.0.0", "A=10.0.0.1"] {
        assert!(invalid.parse::<NamedAddress>().is_err(), "{invalid}");
    }
    let twice: Vec<NamedAddress> =
        ["a=10.0.0.1", "b=10.0.0.1"].iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect();
    let networking = Networking::default();
    assert!(SharedConfig::new("id".to_owned(), &twice, &networking).is_err());
}

#[test]
fn sole_master_keeps_its_id_when_it_moves() -> Result<()> {
    let address = |last| Ipv4Addr::new(10, 0, 0, last);
    let first = [NamedAddress { name: "a".to_owned(), address: address(1) }];
    let mut shared_config = SharedConfig::new("id".to_owned(), &first, &Networking::default())?;
    shared_config.relocate("a", address(2))?;
    let moved = shared_config.config("a", Path::new("/x"))?;
    assert_eq!((moved.member.id, moved.member.peer_address.as_str()), (MemberId(1), "10.0.0.2:2380"));
    assert_eq!(moved.members.len(), 1);

    shared_config.add("b", address(33))?;
    shared_config.relocate("b", address(3))?;
    assert_eq!(shared_config.peer_addresses(), ["10.0.0.2:2380", "10.0.0.3:2380"]);
    let error = shared_config.relocate("b", address(2)).expect_err("a is there");
    assert!(error.to_string().contains("already used by a"), "{error}");
    Ok(())
}

#[test]
fn added_master_does_not_change_existing_member_ids() {
    let networking = Networking::default();
    let first: Vec<NamedAddress> =
        ["b=10.0.0.2", "c=10.0.0.3"].iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect();
    let mut shared_config = SharedConfig::new("id".to_owned(), &first, &networking).expect("valid masters");
    let address = |last| Ipv4Addr::new(10, 0, 0, last);
    shared_config.add("a", address(1)).expect("add master");
    let numbers: Vec<(String, u64)> =
        shared_config.members().into_iter().map(|member| (member.name, member.id.0)).collect();
    assert_eq!(numbers, [("b", 1), ("c", 2), ("a", 0)].map(|(name, id)| (name.to_owned(), id)));
    let config = shared_config.config("a", Path::new("/x")).expect("known master");
    assert_eq!(config.member.peer_address, "10.0.0.1:2380");
    assert!(shared_config.add("b", address(4)).is_err(), "b has another address");
    assert!(shared_config.add("d", address(1)).is_err(), "the address is in use");

    // Master a leaves. A node that is not in the membership must not update the list.
    let all = shared_config.members().into_iter().filter(|member| member.name != "a");
    let all: Vec<_> = all.map(|member| (member, MemberKind::Voter)).collect();
    assert_eq!(changed(&shared_config, MemberId(7), &all), None);
    shared_config.current = changed(&shared_config, MemberId(1), &all).expect("two masters remain");
    assert_eq!(shared_config.current, shared_config.masters);
    assert_eq!(changed(&shared_config, MemberId(1), &all), None);
}
