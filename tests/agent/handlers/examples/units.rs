//! The `units` handler, with a shell function in place of `systemctl`.

use std::process::Command;

use super::{EXAMPLES, output_of};

#[test]
fn units_answers_and_passes_only_if_systemctl_works() {
    let lists_one = "echo 'a.service loaded failed failed A'";
    // The body of `systemctl`, the event, the answer and the exit code. A health check has no event.
    let table = [
        ("true", "", "none\n", 0),
        ("true", "query", "none\n", 0),
        (lists_one, "", "a.service\n", 1),
        (lists_one, "query", "a.service\n", 0),
        ("return 4", "", "", 4),
        ("return 4", "query", "", 4),
    ];
    for (systemctl, event, answer, code) in table {
        let script = format!("systemctl() {{ {systemctl}; }}; . '{EXAMPLES}/units'");
        let output = output_of(Command::new("sh").args(["-c", &script]).env("SERF_EVENT", event));
        assert_eq!(
            (output.stdout.as_str(), output.code),
            (answer, Some(code)),
            "{systemctl}, {event:?}"
        );
    }
}
