//! Handlers that are stopped, for example because they prompt on the agent's terminal.

use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

/// Gives the agent a controlling terminal, and leaves its output where it is.
const WITH_TERMINAL: &str = "
import fcntl, os, sys, termios
os.setsid()
for end in os.openpty():
    os.set_inheritable(end, True)
fcntl.ioctl(end, termios.TIOCSCTTY, 0)
os.execv(sys.argv[1], sys.argv[1:])
";

/// An agent that runs `script` at its start, and then a handler that writes the file `next`.
fn agent_in_terminal(script: &str) -> Agent {
    AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&["python3", "-c", WITH_TERMINAL].map(str::to_owned))
        .arg(format!("-event-handler=member-join={script}"))
        .arg("-event-handler=member-join=echo done >next")
        .start()
}

#[test]
#[ignore = "tools"]
fn a_stopped_handler_is_logged_with_its_cause_and_a_command_that_unblocks_the_next() {
    Tier::Tools.require();
    let terminal = "is stopped because it tried to use the terminal";
    let cases = [
        ("read answer </dev/tty", terminal),
        // A child prompts for a password, and only after the script has become slow.
        ("sleep 1.5; stty -echo </dev/tty; true", terminal),
        ("kill -STOP $$", "is stopped by SIGSTOP"),
    ];
    run_in_parallel(&cases, |&(script, warning)| {
        let agent = agent_in_terminal(script);
        agent.wait_for_log(warning);
        assert_eq!(agent.read("next"), "");

        let log = agent.log();
        let (_, advice) = log.split_once(warning).expect("the warning");
        let cure = advice.split('\'').nth(1).expect("a command");
        let status = std::process::Command::new("sh").args(["-c", cure]).status();
        assert!(status.expect("a shell").success(), "{cure}");
        until("the next handler has run", || !agent.read("next").is_empty());
        assert_eq!(agent.log_count("is stopped"), 1);
    });
}

#[test]
#[ignore = "tools"]
fn a_handler_that_is_only_slow_is_not_called_stopped() {
    Tier::Tools.require();
    let agent = agent_in_terminal("until test -e go; do sleep 0.1; done; exit 7");
    agent.wait_for_log("slow, execution exceeding 1s");
    agent.write("go", "");
    agent.wait_for_log("exit status 7");
    assert_eq!(agent.log_count("is stopped"), 0);
}
