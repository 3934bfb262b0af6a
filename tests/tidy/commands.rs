//! docs/commands.md is generated from the commands' definitions. FYRD_WRITE_DOCS=1 rewrites it.

use fyrd_agent::cli::help::{Block, Flag, Page};

use super::generated::{assert_current, markdown};

const INTRODUCTION: &str = "\
# Commands

<!-- Generated from agent/src/cli. To update: FYRD_WRITE_DOCS=1 cargo test --test tidy commands -->

This page has the same content as `fyrd COMMAND -help` and `man fyrd-COMMAND`, except that the agent's flags are
in [Configuration](configuration.md).

Flags take one dash or two, and a value after `=` or a space. Boolean flags need the `=`, as in `-coalesce=false`. Put
flags before arguments, and `--` before an argument that looks like a flag.
As in Serf, errors are printed to standard output, and the exit code is 1 unless the command
says otherwise.

| command | purpose |
| --- | --- |
";

/// The heading of the flags that all clients of the agent share. The page lists them once.
const RPC: &str = "RPC options";

#[test]
fn the_command_reference_matches_the_help() {
    let pages: Vec<Page> = fyrd_agent::cli::commands().iter().map(Page::of).collect();
    let mut text = INTRODUCTION.to_owned();
    for Page { name, summary, .. } in &pages {
        text += &format!("| [`{name}`](#{name}) | {summary} |\n");
    }
    text.extend(pages.iter().map(|page| command(page, "##")));
    let mut sections = pages.iter().flat_map(|page| &page.sections);
    let (_, flags) = sections.find(|(heading, _)| heading == RPC).expect(RPC);
    text += &format!(
        "\n## {RPC}\n\nCommands that talk to a running agent take these flags.\n{}",
        table(flags)
    );
    assert_current("commands", &text);
}

/// The section of a command. `level` is the Markdown prefix of its heading.
fn command(page: &Page, level: &str) -> String {
    let usage: String = page.usage.iter().map(|form| format!("fyrd {form}\n")).collect();
    let mut text = format!("\n{level} {}\n\n```text\n{usage}```\n", page.name);
    for block in &page.description {
        text.push('\n');
        match block {
            Block::Paragraph(paragraph) => text += &format!("{}\n", markdown(paragraph)),
            Block::List(items) => {
                for (term, description) in items {
                    text += &format!("- `{term}`: {}\n", markdown(description));
                }
            }
        }
    }
    text += &format!("\n```text\n{}\n```\n", page.examples.join("\n"));
    for (heading, flags) in &page.sections {
        match heading.as_str() {
            _ if page.name == "agent" => {}
            RPC => text += "\nAlso takes the [RPC options](#rpc-options).\n",
            "Options" => text += &table(flags),
            _ if page.name == "validate" => {}
            _ => text += &format!("\n### {heading}\n{}", table(flags)),
        }
    }
    text.extend(page.subcommands.iter().map(|page| command(page, "###")));
    match page.name.as_str() {
        "agent" => text + "\n[Configuration](configuration.md) lists all flags and config file keys.\n",
        "validate" => text + "\nAlso takes all [options of `agent`](configuration.md).\n",
        _ => text,
    }
}

fn table(flags: &[Flag]) -> String {
    let rows = flags.iter().map(|flag| {
        let cells = [format!("`{}`", flag.with_value()), markdown(&flag.description)];
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
    });
    format!(
        "\n| flag | description |\n| --- | --- |\n{}",
        rows.collect::<String>()
    )
}
