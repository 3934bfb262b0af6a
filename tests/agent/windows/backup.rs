//! A start while another program, such as a backup, has files of the snapshot open exclusively.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::wine::Wine;
use crate::support::tier::tool;
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, wait_all_alive};

const STORE: &str = "state/gen-000001/db";
const LOG: &str = "state/essence-1";

#[test]
#[ignore = "wine"]
fn files_that_another_program_holds_do_not_count_as_damaged() {
    let wine = Wine::boot();
    let peer = AgentBuilder::new(Kind::Fyrd, "peer").key(Some(KEY_32)).start();
    let holder = build_holder(&peer);
    let builder = wine.agent("w1").key(Some(KEY_32));
    let mut agent = builder.args(["-snapshot=state", "-rejoin"]).start();
    agent.cli(&["join", &peer.address()]).success();
    wait_all_alive(&[&peer, &agent]);
    peer.cli(&["keys", "rotate", KEY_16]).success();
    agent.cli(&["drain"]).success();
    leave(&mut agent);

    let keyring = ["state/.keyring-1", "state/.keyring-2"];
    for files in [&[STORE, LOG][..], &keyring, &["state/drain"]] {
        let _backup = Backup::start(&wine, &holder, &agent, files);
        assert!(agent.try_restart().is_err(), "{files:?}");
    }

    for file in [STORE, LOG] {
        let _backup = Backup::start(&wine, &holder, &agent, &[file]);
        agent.restart();
        wait_all_alive(&[&peer, &agent]);
        leave(&mut agent);
    }
    assert_eq!(agent.log_count("damaged") + agent.log_count("unusable"), 0);

    // The log is now the only copy.
    std::fs::remove_dir_all(agent.file("state/gen-000001")).unwrap();
    let backup = Backup::start(&wine, &holder, &agent, &[LOG]);
    assert!(agent.try_restart().is_err());
    drop(backup);
    agent.restart();
    wait_all_alive(&[&peer, &agent]);
}

fn leave(agent: &mut Agent) {
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
}

/// A process that holds files until it is dropped.
struct Backup(Child);

impl Backup {
    fn start(wine: &Wine, holder: &Path, agent: &Agent, files: &[&str]) -> Backup {
        let mut child = Command::new("env")
            .args(wine.launcher())
            .arg(holder)
            .args(files)
            .current_dir(agent.file("."))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = child.stdout.as_mut().unwrap().read_exact(&mut [0]);
        let backup = Backup(child);
        ready.expect("the files are open");
        backup
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

fn build_holder(beside: &Agent) -> PathBuf {
    beside.write("holder.c", HOLDER_SOURCE);
    let built = tool("x86_64-w64-mingw32-gcc")
        .args(["-o", "holder.exe", "holder.c"])
        .current_dir(beside.file("."))
        .status();
    assert!(built.unwrap().success());
    beside.file("holder.exe")
}

/// Opens its arguments without sharing, prints a byte, and exits at the end of its input.
const HOLDER_SOURCE: &str = r"
#include <stdio.h>
#include <windows.h>
int main(int count, char **paths)
{
    for (int i = 1; i < count; i++)
        if (CreateFileA(paths[i], GENERIC_READ, 0, NULL, OPEN_EXISTING, 0, NULL) == INVALID_HANDLE_VALUE)
            return 1;
    putchar('.');
    fflush(stdout);
    getchar();
}
";
