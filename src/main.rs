//! The `fyrd` binary: runs the command line and exits with its exit code.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;

use fyrd_agent::cli;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    cli::hide_secret_arguments(&arguments);

    let stdout_is_terminal = std::io::stdout().is_terminal();
    let stderr_is_terminal = std::io::stderr().is_terminal();
    let mut out = std::io::stdout();
    let mut err = std::io::stderr();
    let mut terminal = cli::Terminal::new(cli::program_name(&arguments), &mut out, &mut err)
        .with_screen(stdout_is_terminal)
        .with_pipe(cli::has_pipe())
        .with_hints(stderr_is_terminal);
    ExitCode::from(cli::run(&arguments, &mut terminal))
}
