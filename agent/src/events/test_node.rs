//! A real node on the loopback interface, for tests of code that reads the member list or sends queries.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinHandle;

use fyrd_core::node::NodeConfig;
use fyrd_core::node::memory::MemberRecord;
use fyrd_core::serf::{Answer, Command, JoinTarget, MemberStatus};
use fyrd_core::swim::members::Facts;
use fyrd_core::swim::profile::Profile;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{Driver, DriverConfig, Handle, Sockets, StopReason};

pub(super) struct TestNode {
    pub handle: Handle,
    driver: JoinHandle<StopReason>,
    /// Sockets at the address of the failed members. They stay bound, so that no other test gets their
    /// packets.
    _failed_member_sockets: Sockets,
}

impl TestNode {
    /// Starts a node that lists these members as failed.
    pub async fn start(name: &str, failed: &[&str], configure: impl FnOnce(&mut DriverConfig)) -> TestNode {
        let bind = || Sockets::bind(SocketAddr::from(([127, 0, 0, 1], 0)));
        let sockets = bind().await.unwrap();
        let silent = bind().await.unwrap();

        let mut profile = Profile::builtin("lan").unwrap();
        profile.gossip_interval = Duration::from_millis(10);
        let mut config = DriverConfig::new(NodeConfig::new(name, sockets.local_addr(), profile, 7));
        configure(&mut config);

        let failed = failed.iter().map(|&name| MemberRecord {
            facts: Facts {
                name: name.into(),
                addr: silent.local_addr().ip().into(),
                port: silent.local_addr().port(),
                meta: Box::default(),
                vsn: [1, 5, 2, 2, 5, 5],
            }
            .into(),
            incarnation: 1,
            status: MemberStatus::Failed,
            status_ltime: 1,
            since: clock::now(),
            listed_since: None,
        });
        config.restored.memory.members.extend(failed);

        let (driver, handle) = Driver::new(sockets, &mut config).unwrap();
        TestNode {
            handle,
            driver: tokio::spawn(driver.run()),
            _failed_member_sockets: silent,
        }
    }

    pub async fn join(&self, other: &TestNode) {
        // Join in both directions: only the side that started a push/pull is sure to have merged the other's
        // state.
        for (from, to) in [(self, other), (other, self)] {
            let addr = to.handle.address().announced;
            let join = Command::Join {
                targets: vec![JoinTarget { name: None, addr }],
                ignore_old: false,
            };
            let answer = from.handle.command(join).await;
            assert!(
                matches!(answer, Ok(Answer::Joined { contacted: 1, .. })),
                "{answer:?}"
            );
        }
    }

    /// Stops the node, and waits until its snapshot is closed.
    pub async fn stop(self) {
        self.handle.stop().await;
        self.driver.await.unwrap();
    }
}
