//! The library leaves the log to its program. Tracing's state is process-wide, so this test needs a process of its own:
//! add no other test to this file.

use fyrd::Agent;

/// Once any subscriber has been set, even briefly on one thread, tracing's `log` feature stops forwarding records to a
/// logger such as `env_logger`. The test reads the flag that decides this, because enabling the feature would also
/// change the binary that all other tests run.
#[tokio::test]
async fn the_library_never_sets_a_subscriber() {
    let directory = tempfile::tempdir().unwrap();
    let builder = |name| {
        Agent::builder(name)
            .bind("127.0.0.1:0")
            .profile("local")
            .snapshot(directory.path().join(name))
    };

    let a = builder("a").start().await.unwrap();
    let b = builder("b").join([a.address()]).start().await.unwrap();
    b.leave().await.unwrap();

    let refused = builder("c").tag("large", "x".repeat(600)).start().await;
    assert!(refused.is_err());

    assert!(!tracing::dispatcher::has_been_set());
}
