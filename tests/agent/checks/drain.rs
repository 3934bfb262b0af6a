//! `fyrd drain` succeeds only if another member has the change.

use crate::support::network::Routed;
use crate::support::{Agent, KEY_32, Kind, Plan, all_alive};

fn is_drained_for(member: &Agent) -> bool {
    member.cli(&["members", "-tag=drain=.+"]).success().contains("n0")
}

#[test]
#[ignore = "root"]
fn a_drain_reaches_a_member_without_udp_and_fails_if_it_reaches_none() {
    for kinds in [
        [Kind::Fyrd, Kind::Fyrd],
        [Kind::Fyrd, Kind::Serf],
        [Kind::Serf, Kind::Fyrd],
    ] {
        let network = Routed::new(2).expect("network namespaces");
        let plan = |host: usize| {
            Plan::new(kinds[host], &format!("n{host}"))
                .host(&network.address(host))
                .launcher(&network.launcher(host))
                .key(Some(KEY_32))
                .arg("-profile=wan")
        };
        let host = plan(0).start();
        let member = plan(1).join(&host).start();
        all_alive(&[&host, &member]);
        let drain = |flag: &str| host.cli_of(Kind::Fyrd, &["drain", flag]);

        network.block_udp(0, true);
        assert!(drain("-wait=0s").success().contains("The cluster knows"));
        assert!(is_drained_for(&member), "{kinds:?}");
        drain("-off").success();
        assert!(!is_drained_for(&member), "{kinds:?}");

        network.forbid(0, 1, "prohibit");
        let failed = drain("-wait=0s");
        assert_eq!(failed.code, Some(1), "{failed:?}");
        let error = "Error: this host is drained, but no other member could be told";
        assert!(failed.stdout.starts_with(error), "{failed:?}");
        assert!(host.info()["tags"].contains_key("drain"), "{kinds:?}");
    }
}
