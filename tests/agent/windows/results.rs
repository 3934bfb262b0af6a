//! A Windows host reports the results of its handlers, and collects those of others.

use crate::support::restarts::{plain, with_plain_flags};
use crate::support::wine::Wine;
use crate::support::{until, wait_all_alive};

#[test]
#[ignore = "wine"]
fn the_last_line_of_a_failed_batch_file_is_shown_on_windows_and_on_linux() {
    let wine = Wine::boot();
    let linux = plain("linux").arg("-event-handler=user:deploy=true").start();
    let windows = with_plain_flags(wine.agent("windows"))
        .with_file("deploy.cmd", "@echo off\r\necho disk full\r\nexit /b 3\r\n")
        .arg("-event-handler=user:deploy=deploy.cmd")
        .join(&linux)
        .start();
    wait_all_alive(&[&linux, &windows]);

    for sender in [&linux, &windows] {
        // On a busy machine, wine sometimes fails to start a handler, so one event is not enough.
        until("the failure is shown", || {
            let output = sender.cli(&["event", "-wait", "-coalesce=false", "deploy"]);
            assert_eq!(output.code, Some(1), "{output:?}");
            output.stdout.contains("exit status 3: disk full") && output.stdout.contains("linux    ok")
        });
    }
}
