//! Generates the files that packages ship besides the binary: a man page for each command and subcommand, shell
//! completions, the schema of config files, and the manual. Run it in the root of the repository.
//!
//! `cargo run --example dist-files -- DIRECTORY`

mod completions;
mod manual;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use fyrd_agent::cli::help::{Block, Flag, Page};
use roff::{Roff, bold, italic, roman};

fn main() -> std::io::Result<()> {
    let Some(folder) = std::env::args_os().nth(1).map(PathBuf::from) else {
        eprintln!("dist-files: specify the output directory");
        std::process::exit(2);
    };
    let commands = fyrd_agent::cli::commands();
    let man = folder.join("man");
    fs::create_dir_all(&man)?;
    fs::write(man.join("fyrd.1"), overview(&commands))?;
    for command in commands.iter().map(Page::of) {
        for each in std::iter::once(&command).chain(&command.subcommands) {
            fs::write(man.join(format!("{}.1", man_name(each))), page(each, &command))?;
        }
    }
    let schema = serde_json::to_string_pretty(&fyrd_agent::daemon::config::schema::schema())?;
    fs::write(folder.join("fyrd.schema.json"), schema + "\n")?;
    manual::install(Path::new("."), &folder.join("doc"))?;
    let scripts = folder.join("completions");
    fs::create_dir_all(&scripts)?;
    for (name, script) in completions::all(&commands) {
        fs::write(scripts.join(name), script)?;
    }
    Ok(())
}

fn title(name: &str) -> Roff {
    let mut roff = Roff::default();
    let (name, version) = (name.to_uppercase(), format!("fyrd {}", env!("CARGO_PKG_VERSION")));
    roff.control("TH", [name.as_str(), "1", "", version.as_str(), "User Commands"]);
    roff
}

fn paragraphs(roff: &mut Roff, text: &str) {
    for paragraph in text.split("\n\n") {
        roff.control("PP", []);
        roff.text([roman(paragraph)]);
    }
}

fn overview(commands: &[Command]) -> String {
    let mut roff = title("fyrd");
    roff.control("SH", ["NAME"]);
    roff.text([roman(
        "fyrd - cluster membership and failure detection, compatible with Serf",
    )]);
    roff.control("SH", ["SYNOPSIS"]);
    roff.text([
        bold("fyrd"),
        roman(" "),
        italic("command"),
        roman(" [options] [arguments]"),
    ]);
    roff.control("SH", ["DESCRIPTION"]);
    paragraphs(
        &mut roff,
        "Fyrd is a drop-in replacement for HashiCorp Serf. An agent runs on each host of a cluster. The \
         agents gossip to track membership, detect failures, and deliver events and queries. Fyrd and Serf \
         agents can be members of the same cluster.\n\n\
         Most commands talk to the local agent over RPC.",
    );
    roff.control("SH", ["COMMANDS"]);
    for command in commands {
        roff.control("TP", []);
        roff.text([bold(format!("fyrd-{}", command.get_name())), roman("(1)")]);
        roff.text([roman(command.get_about().map_or_default(ToString::to_string))]);
    }
    roff.control("SH", ["FILES"]);
    for (file, what) in [
        (
            "/etc/fyrd",
            "Config files of the packaged service, loaded in alphabetical order.",
        ),
        ("/var/lib/fyrd", "Snapshot and keyring of the packaged service."),
    ] {
        roff.control("TP", []);
        roff.text([italic(file)]);
        roff.text([roman(what)]);
    }
    roff.control("SH", ["SEE ALSO"]);
    roff.text([roman("/usr/share/doc/fyrd")]);
    roff.render()
}

fn man_name(page: &Page) -> String {
    format!("fyrd-{}", page.name.replace(' ', "-"))
}

/// The man page of `command` itself, or of one of its subcommands.
fn page(page: &Page, command: &Page) -> String {
    let name = man_name(page);
    let mut roff = title(&name);
    roff.control("SH", ["NAME"]);
    let (first, rest) = page.summary.split_at(page.summary.len().min(1));
    roff.text([roman(format!("{name} - {}{rest}", first.to_lowercase()))]);
    roff.control("SH", ["SYNOPSIS"]);
    for (number, form) in page.usage.iter().enumerate() {
        if number > 0 {
            roff.control("br", []);
        }
        roff.text([bold("fyrd "), roman(form)]);
    }
    roff.control("SH", ["DESCRIPTION"]);
    for block in &page.description {
        match block {
            Block::Paragraph(text) => paragraphs(&mut roff, text),
            Block::List(items) => {
                for (term, text) in items {
                    roff.control("TP", []).text([bold(term)]).text([roman(text)]);
                }
            }
        }
    }
    if !page.sections.is_empty() {
        roff.control("SH", ["OPTIONS"]);
    }
    for (heading, flags) in &page.sections {
        if heading != "Options" {
            roff.control("SS", [heading.as_str()]);
        }
        flags.iter().for_each(|flag| option(&mut roff, flag));
    }
    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in &page.examples {
        roff.text([roman(line)]);
    }
    roff.control("fi", []).control("SH", ["SEE ALSO"]);
    let mut references = vec![bold("fyrd"), roman("(1)")];
    for other in std::iter::once(command).chain(&page.subcommands) {
        if other.name != page.name {
            references.extend([roman(", "), bold(man_name(other)), roman("(1)")]);
        }
    }
    roff.text(references);
    roff.render()
}

fn option(roff: &mut Roff, flag: &Flag) {
    roff.control("TP", []);
    match &flag.value {
        Some(value) => roff.text([bold(&flag.name), roman("="), italic(value)]),
        None => roff.text([bold(&flag.name)]),
    };
    roff.text([roman(&flag.description)]);
}
