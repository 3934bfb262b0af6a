//! What the help shows, and on which stream. util-linux's `script` provides the terminal.

use std::process::Command;

use crate::support::Kind;

/// The help for these arguments. Without a terminal, it is on stderr.
#[track_caller]
fn help(line: &str) -> String {
    let output = Kind::Fyrd.run(&Vec::from_iter(line.split(' ')));
    assert_eq!((output.code, output.stdout.as_str()), (Some(0), ""), "{line}");
    output.stderr
}

/// The flags that a help describes, without the RPC options.
fn flags(help: &str) -> String {
    let (own, _) = help.split_once("RPC options:").expect(help);
    let described = own.split_once("Examples:").expect(help).1.lines();
    let names = described.filter_map(|line| line.strip_prefix("  -")?.split(['=', ' ']).next());
    Vec::from_iter(names).join(" ")
}

#[test]
fn each_subcommand_of_keys_has_its_own_help_with_only_its_flags() {
    for (name, expected) in [
        (
            "rotate",
            "print timeout skip-left cipher old offline without since trust",
        ),
        ("install", "force here"),
        ("use", "force timeout skip-left here"),
        ("remove", "force timeout here"),
        ("list", "format print here"),
        ("export", "out"),
        ("recover", "force"),
        ("hosts", "format"),
        ("trust", ""),
        ("renew", ""),
        ("token", ""),
    ] {
        let help = help(&format!("keys {name} -help"));
        assert!(help.starts_with(&format!("Usage: fyrd keys {name} ")), "{help}");
        assert_eq!(flags(&help), expected, "{help}");
        assert!(name == "rotate" || help.lines().count() < 45, "{help}");
    }
}

#[test]
fn the_help_of_keys_has_the_subcommands_the_here_steps_and_only_serfs_flags() {
    let help = help("keys -help");
    assert_eq!(flags(&help), "install use remove list");
    for term in ["rotate", "token", "install -here", "use -here", "remove -here"] {
        assert!(help.contains(&format!("\n    {term}  ")), "{term}: {help}");
    }
}

#[test]
fn only_the_first_positional_argument_selects_a_subcommands_help() {
    for (line, usage) in [
        ("keys -help use", "keys use "),
        ("-help keys use", "keys use "),
        ("keys use list -h", "keys use "),
        ("keys -force use -h", "keys use "),
        ("keys -timeout=5s use -h", "keys use "),
        ("keys -without list rotate -h", "keys rotate "),
        ("keys -without list -h", "keys [options]..."),
        ("keys -use -h", "keys [options]..."),
        ("keys bogus use -h", "keys [options]..."),
        ("event use -h", "event "),
    ] {
        let help = help(line);
        assert!(
            help.starts_with(&format!("Usage: fyrd {usage}")),
            "{line}: {help}"
        );
    }
}

#[test]
fn a_usage_error_points_to_the_help_that_has_the_subcommands_flags() {
    for (line, topic) in [
        ("keys use", "keys use"),
        ("keys rotate -nosuch", "keys rotate"),
        ("keys rotat", "keys"),
        ("keys -nosuch", "keys"),
    ] {
        let output = Kind::Fyrd.run(&Vec::from_iter(line.split(' ')));
        let pointer = format!("Run 'fyrd {topic} -help'");
        assert!(
            output.code == Some(1) && output.stdout.contains(&pointer),
            "{output:?}"
        );
    }
}

#[test]
fn the_general_help_starts_with_the_everyday_commands() {
    let help = help("-help");
    let names = help
        .lines()
        .filter_map(|line| line.strip_prefix("    ")?.split(' ').next());
    let first: Vec<&str> = names.take(8).collect();
    for name in ["agent", "members", "join", "event", "keys"] {
        assert!(first.contains(&name), "{name}: {help}");
    }
}

#[test]
fn help_reaches_a_pipe_only_if_it_is_requested_and_stderr_is_a_terminal() {
    for (args, is_piped) in [
        ("-help", true),
        ("agent -help", true),
        ("keys use -help", true),
        ("agent -help 2>/dev/null", false),
        ("bogus", false),
        ("-x members", false),
    ] {
        let line = format!("{} {args} | sed 's/^/piped: /'", Kind::Fyrd.program());
        let shown = Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .output()
            .expect("util-linux's script");
        let shown = String::from_utf8_lossy(&shown.stdout);
        assert_eq!(shown.contains("piped: Usage: fyrd "), is_piped, "{args}: {shown}");
    }
}
