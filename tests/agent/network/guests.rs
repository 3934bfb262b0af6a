//! `fyrd info` and the metrics of a gateway and its guest.

use serde_json::Value;

use crate::support::http::{FLAG, get};
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive};

fn gateway_of(agent: &Agent) -> Value {
    let printed = agent.cli(&["info", "-format=json"]).success();
    let info: Value = serde_json::from_str(&printed).expect("JSON");
    info["gateway"].clone()
}

#[test]
fn info_and_metrics_name_guests_on_a_gateway_and_the_gateway_on_a_guest() {
    let alpha = AgentBuilder::new(Kind::Fyrd, "alpha")
        .args(["-gateway", FLAG])
        .start();
    let beta = AgentBuilder::new(Kind::Fyrd, "beta")
        .arg(FLAG)
        .join(&alpha)
        .start();
    let laptop = AgentBuilder::new(Kind::Fyrd, "laptop")
        .arg(format!("-via={}", alpha.address()))
        .join(&alpha)
        .start();
    wait_all_alive(&[&alpha, &beta, &laptop]);

    assert_eq!(
        gateway_of(&alpha),
        serde_json::json!({"guests": "1", "guests_departed": "0", "guests_spare": "0", "ports": "200", "ports_taken": "1"})
    );
    let members = beta.members().expect("members");
    let listed = members.into_iter().find(|member| member.name == "laptop");
    assert_eq!(
        gateway_of(&laptop),
        serde_json::json!({"addr": alpha.address(), "announced_addr": listed.expect("the laptop").addr})
    );
    assert_eq!(gateway_of(&beta), Value::Null);
    assert!(!get(&beta, "/metrics").body.contains("fyrd_guest"));

    eventually("bytes have passed", TIMEOUT, || {
        let text = get(&alpha, "/metrics").body;
        let has_passed = text
            .lines()
            .filter_map(|line| line.strip_prefix("fyrd_guest_bytes_total "))
            .any(|bytes| bytes != "0");
        if has_passed && text.contains("\nfyrd_guests 1.0\n") {
            Ok(())
        } else {
            Err(text)
        }
    });
}
