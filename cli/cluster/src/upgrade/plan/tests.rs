use super::*;

fn build(version: &str) -> Build {
    let feature_level = if version.starts_with("0.4") { 3 } else { 4 };
    Build { version: version.to_owned(), commit: String::new(), feature_level }
}

/// Returns the masters `a` to `c` at feature level 3, and the workers `w` to `z`.
fn cluster(running: &str, installed: &str) -> Vec<Server> {
    let server = |name: &str| {
        let is_master = name < "w";
        let state = State {
            running: build(running),
            started: jiff::Timestamp::UNIX_EPOCH,
            installed: if running == installed {
                Installed::Running
            } else {
                Installed::Other(build(installed))
            },
            feature_level: is_master.then_some(3),
            is_colocated: false,
        };
        let address =
            if is_master { Address::Master(String::new()) } else { Address::Worker(String::new(), 1) };
        Server { name: name.to_owned(), address, state: Some(state) }
    };
    ["a", "b", "c", "w", "x", "y", "z"].map(server).to_vec()
}

fn state(server: &mut Server) -> &mut State {
    server.state.as_mut().expect("the server has reported")
}

/// Returns the names in each step, or the error.
fn describe(plan: Result<Plan>) -> String {
    let step = |step: &Vec<Server>| step.iter().map(|server| server.name.as_str()).collect::<String>();
    plan.map_or_else(
        |error| error.to_string(),
        |plan| plan.steps.iter().map(step).collect::<Vec<_>>().join(" "),
    )
}

fn order(servers: &[Server]) -> String {
    describe(upgrade(servers, "a", &build("0.5.0"), NonZeroUsize::new(2).expect("not zero")))
}

#[test]
fn followers_come_first_then_the_holder_then_one_worker_then_batches() {
    assert_eq!(order(&cluster("0.4.0", "0.5.0")), "b c a w xy z");
}

#[test]
fn a_rollback_to_an_earlier_release_starts_with_the_workers() {
    assert_eq!(order(&cluster("0.5.0", "0.4.0")), "w xy z b c a");
}

#[test]
fn servers_that_are_done_do_not_restart_again() {
    let (mut servers, done) = (cluster("0.4.0", "0.5.0"), cluster("0.5.0", "0.5.0"));
    servers[1] = done[1].clone();
    assert_eq!(order(&servers), "c a w xy z");
    assert_eq!(order(&done), "");
}

#[test]
fn a_colocated_worker_restarts_with_its_master() {
    let mut servers = cluster("0.4.0", "0.5.0");
    servers[3].name = "c".to_owned();
    assert_eq!(order(&servers), "b c a c xy z");
    state(&mut servers[3]).is_colocated = true;
    assert_eq!(order(&servers), "b cc a x yz");
    servers[3].state = None;
    state(&mut servers[4]).is_colocated = true;
    assert_eq!(order(&servers), "b cc a x yz");
}

#[test]
fn one_host_with_another_or_an_unusable_binary_stops_the_upgrade() {
    let mut servers = cluster("0.4.0", "0.5.0");
    state(&mut servers[6]).installed = Installed::Running;
    assert!(order(&servers).contains("0.4.0: worker z"));
    state(&mut servers[6]).installed = Installed::Unusable("truncated".to_owned());
    assert!(order(&servers).starts_with("worker z cannot start its installed binary, truncated"));
}

#[test]
fn no_release_is_skipped() {
    for installed in ["0.6.0", "0.2.0", "1.4.0", "nightly"] {
        assert!(order(&cluster("0.4.0", installed)).contains("one minor release at a time"), "{installed}");
    }
}

#[test]
fn the_feature_level_rises_only_after_the_upgrade_and_ends_rollbacks() {
    assert!(describe(finalize(&cluster("0.4.0", "0.5.0"), "b")).contains("run `xebec upgrade` first"));
    assert_eq!(describe(finalize(&cluster("0.5.0", "0.5.0"), "b")), "a c b");
    assert_eq!(describe(finalize(&cluster("0.4.0", "0.4.0"), "b")), "");

    let mut servers = cluster("0.5.0", "0.4.0");
    for master in 0..3 {
        assert_eq!(order(&servers), "w xy z b c a", "{master} masters are finalized");
        state(&mut servers[master]).feature_level = Some(4);
    }
    assert!(order(&servers).contains("restore the backup"));
}
