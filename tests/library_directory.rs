//! A program may change its working directory after it has started the agent. That directory is process-wide, so this
//! test needs a process of its own: add no other test to this file.

use fyrd::{Agent, Key};

#[tokio::test]
async fn key_changes_are_saved_where_a_relative_path_pointed_at_the_start() {
    let original = std::env::current_dir().unwrap();
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [old, new] = [(); 2].map(|()| Key::random().unwrap());
    let builder = || Agent::builder("a").bind("127.0.0.1:0").profile("local");
    std::fs::write(first.path().join("keyring"), old.to_text().as_bytes()).unwrap();

    for builder in [
        builder().keyring_file("keyring"),
        builder().key(old.clone()).snapshot("state"),
    ] {
        std::env::set_current_dir(&first).unwrap();
        let agent = builder.clone().start().await.unwrap();
        std::env::set_current_dir(&second).unwrap();
        agent.keys().install(&new).await.unwrap();
        agent.leave().await.unwrap();

        std::env::set_current_dir(&first).unwrap();
        let agent = builder.start().await.unwrap();
        assert_eq!(agent.keys().list().await.unwrap().len(), 2);
        agent.leave().await.unwrap();
    }
    std::env::set_current_dir(original).unwrap();
}
