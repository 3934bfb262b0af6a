//! A booting host stays out of service until the systemd units report that its web servers have started.

use crate::support::{AgentBuilder, Kind, http, until};

#[test]
fn other_members_never_see_a_booting_host_in_service() {
    let run = tempfile::tempdir().expect("a directory");
    let marker = run.path().join("booting");
    std::fs::create_dir(&marker).expect("the marker");
    let balancer = AgentBuilder::new(Kind::Fyrd, "balancer").start();
    let web = AgentBuilder::new(Kind::Fyrd, "web")
        .launcher(&[
            "env".to_owned(),
            format!("RUNTIME_DIRECTORY={}", run.path().display()),
        ])
        .arg(http::FLAG)
        .join(&balancer)
        .start();
    let unready = || {
        let mut members = balancer.members().expect("members").into_iter();
        let web = members.find(|member| member.name == "web");
        web.map(|mut web| web.tags.remove("unready"))
    };

    until("the balancer knows the host", || unready().is_some());
    assert_eq!(unready(), Some(Some("booting".to_owned())));
    let answer = http::get(&web, "/readyz");
    assert!(
        answer.status == 503 && answer.body.contains("web servers"),
        "{answer:?}"
    );

    web.cli(&["tags", "-set", "role=web"]).success();
    assert_eq!(web.info()["tags"]["unready"], "booting");

    std::fs::remove_dir(&marker).expect("the marker");
    until("the host is in service", || unready() == Some(None));
    assert_eq!(http::get(&web, "/readyz").status, 200);
}
