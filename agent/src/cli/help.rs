//! Builds help texts from the commands' definitions. The terminal help, the man pages and docs/commands.md are all
//! rendered from the same [`Page`].

use std::ffi::OsString;

use clap::{Arg, Command};

use super::flags;

/// The column at which the descriptions of flags begin.
const DESCRIPTION_COLUMN: usize = 28;
/// The maximum length of a line.
const LINE_WIDTH: usize = 80;

/// The headings of the general help, each with its commands.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Run a cluster",
        &[
            "agent", "members", "join", "leave", "event", "events", "query", "keys", "keygen",
        ],
    ),
    (
        "Manage members",
        &["tags", "drain", "force-leave", "wait", "owner"],
    ),
    (
        "Troubleshoot",
        &["info", "monitor", "ping", "reachability", "rtt"],
    ),
    (
        "Test a configuration",
        &["validate", "handlers", "render", "simulate"],
    ),
    (
        "Install and migrate",
        &["from-serf", "snapshot", "service", "version"],
    ),
];

/// The documentation of one command or subcommand.
#[derive(Debug)]
pub struct Page {
    /// The command's name, such as `keys` or `keys install`.
    pub name: String,
    /// What the command does, in one line.
    pub summary: String,
    /// The forms of the command, without the program's name. The first one is Serf's, if Serf has the command.
    pub usage: Vec<String>,
    /// The description.
    pub description: Vec<Block>,
    /// The lines of the examples, in shell syntax.
    pub examples: Vec<String>,
    /// The flags under their headings, in the order of the definition. Flags without a heading come first.
    pub sections: Vec<(String, Vec<Flag>)>,
    /// The subcommands that have their own help.
    pub subcommands: Vec<Page>,
}

/// A part of a description. In a definition, empty lines separate the parts.
#[derive(Debug)]
pub enum Block {
    /// Running text.
    Paragraph(String),
    /// Terms with their descriptions. In a definition, each is a line of the form `TERM\tDESCRIPTION`.
    List(Vec<(String, String)>),
}

/// The documentation of a flag.
#[derive(Debug, PartialEq, Eq)]
pub struct Flag {
    /// The name, with its dash.
    pub name: String,
    /// The default value or a placeholder; `None` for a boolean flag.
    pub value: Option<String>,
    /// The description, in one line.
    pub description: String,
}

impl Page {
    /// Collects the documentation from a command's definition.
    pub fn of(command: &Command) -> Page {
        let text = |text: Option<&clap::builder::StyledStr>| text.map_or_default(ToString::to_string);
        let lines = |text: String| text.lines().map(|line| line.replace('\t', "    ")).collect();
        let description = text(command.get_long_about().or(command.get_about()));

        let mut flags: Vec<&Arg> = command.get_arguments().filter(|arg| !arg.is_hide_set()).collect();
        flags.sort_by_key(|arg| arg.get_help_heading().is_some());
        let sections = flags.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading());
        let section = |flags: &[&Arg]| {
            let heading = flags.first().and_then(|arg| arg.get_help_heading());
            let flags = flags.iter().copied().map(Flag::of);
            (heading.unwrap_or("Options").to_owned(), flags.collect())
        };
        let subcommand = |subcommand: &Command| Page {
            name: format!("{} {}", command.get_name(), subcommand.get_name()),
            ..Page::of(subcommand)
        };

        Page {
            name: command.get_name().to_owned(),
            summary: text(command.get_about()),
            usage: lines(text(command.get_overridden_usage())),
            description: description.split("\n\n").map(Block::of).collect(),
            examples: lines(text(command.get_after_help())),
            sections: sections.map(section).collect(),
            subcommands: command.get_subcommands().map(subcommand).collect(),
        }
    }

    /// The page of the subcommand that the command's arguments name, or else that of the command.
    pub(super) fn for_arguments(command: &Command, words: &[OsString]) -> Page {
        let mut page = Page::of(command);
        let first = flags::after_leading_flags(command, words).first();
        let is_named = |subcommand: &Command| first.is_some_and(|word| word == subcommand.get_name());
        match command.get_subcommands().position(is_named) {
            Some(index) => page.subcommands.swap_remove(index),
            None => page,
        }
    }

    fn usage_lines(&self, program: &str) -> String {
        let lines: Vec<String> = self
            .usage
            .iter()
            .map(|form| format!("{program} {form}"))
            .collect();
        format!("Usage: {}\n", lines.join("\n       "))
    }
}

impl Block {
    fn of(text: &str) -> Block {
        let items = text.lines().map(|line| {
            let (term, description) = line.split_once('\t')?;
            Some((term.to_owned(), description.to_owned()))
        });
        let items: Option<Vec<_>> = items.collect();
        items.map_or_else(|| Block::Paragraph(text.to_owned()), Block::List)
    }

    fn text(&self) -> String {
        match self {
            Block::Paragraph(text) => format!("{}\n", wrap(text, 2)),
            Block::List(items) => {
                let widest = items.iter().map(|(term, _)| term.len()).max().unwrap_or_default();
                let item =
                    |(term, text): &(String, String)| two_columns(&format!("    {term}"), text, widest + 7);
                items.iter().map(item).collect()
            }
        }
    }
}

impl Flag {
    fn of(arg: &Arg) -> Flag {
        let takes_value = arg.get_value_parser().type_id() != std::any::TypeId::of::<bool>();
        let value = arg.get_value_names().and_then(|names| names.first());
        let description = arg.get_help().map_or_default(ToString::to_string);
        Flag {
            name: format!("-{}", arg.get_long().unwrap_or_default()),
            value: if takes_value {
                value.map(ToString::to_string)
            } else {
                None
            },
            description: description.split_whitespace().collect::<Vec<_>>().join(" "),
        }
    }

    /// The flag with its value, as in `-format=text`.
    pub fn with_value(&self) -> String {
        match &self.value {
            Some(value) => format!("{}={value}", self.name),
            None => self.name.clone(),
        }
    }
}

/// The help for one command: usage, description, examples and flags. It does not end with a newline.
pub(super) fn command_help(program: &str, page: &Page) -> String {
    let mut help = page.usage_lines(program);
    for block in &page.description {
        help.push_str(&format!("\n{}", block.text()));
    }

    if !page.examples.is_empty() {
        help.push_str("\nExamples:\n");
    }
    for (number, line) in page.examples.iter().enumerate() {
        let gap = if number == 0 || line.starts_with('#') {
            "\n"
        } else {
            ""
        };
        help.push_str(&format!("{gap}  {line}\n"));
    }

    for (heading, flags) in &page.sections {
        help.push_str(&format!("\n{heading}:\n\n"));
        for flag in flags {
            let head = format!("  {}", flag.with_value());
            help.push_str(&two_columns(&head, &flag.description, DESCRIPTION_COLUMN));
        }
    }
    help.trim_end().to_owned()
}

/// The usage lines and a pointer to the full help, for usage errors. It does not end with a newline.
pub(super) fn short_help(program: &str, page: &Page) -> String {
    let usage = page.usage_lines(program);
    format!(
        "{usage}\nRun '{program} {} -help' for options and examples.",
        page.name
    )
}

/// The help that lists all commands by task. It ends with an empty line.
pub(super) fn general_help(program: &str, commands: &[Command]) -> String {
    let width = commands
        .iter()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or_default();
    let mut help =
        format!("Usage: {program} [--version] [--help] <command> [<args>]\n\nAvailable commands are:\n");
    for (heading, names) in GROUPS {
        help.push_str(&format!("\n  {heading}:\n"));
        let find = |name: &&str| commands.iter().find(|command| command.get_name() == *name);
        for command in names.iter().filter_map(find) {
            let about = command.get_about().map_or_default(ToString::to_string);
            help.push_str(&format!("    {:width$}    {about}\n", command.get_name()));
        }
    }
    help.push('\n');
    help
}

/// Puts `text` in a column to the right of `head`, or below a head that is too long.
fn two_columns(head: &str, text: &str, column: usize) -> String {
    let text = wrap(text, column);
    if head.len() + 1 < column {
        format!("{head:column$}{}\n", text.trim_start())
    } else {
        format!("{head}\n{text}\n")
    }
}

fn wrap(text: &str, indent: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    let mut line = String::new();
    for word in text.split_whitespace() {
        if !line.is_empty() && indent + line.chars().count() + 1 + word.chars().count() > LINE_WIDTH {
            lines.push(std::mem::take(&mut line));
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines.push(line);
    lines
        .iter()
        .map(|line| format!("{:indent$}{line}", ""))
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_help_shows_usage_wrapped_description_examples_and_grouped_options() {
        let command = Command::new("try")
            .about("Tries")
            .long_about(
                "First paragraph.\n\n\
                 up\tGo up.\n\
                 down\tGo down.\n\n\
                 Second one, which is so long that it has to be broken somewhere near to its end.",
            )
            .override_usage("try [options] name\ntry -now")
            .after_help("# Hurry\nfyrd try \\\n\t-now")
            .args([
                flags::string("a-rather-long-name", "<pattern>", "Explained below.").help_heading("Rare"),
                flags::boolean("now", "At once."),
            ]);
        let expected = r"Usage: fyrd try [options] name
       fyrd try -now

  First paragraph.

    up     Go up.
    down   Go down.

  Second one, which is so long that it has to be broken somewhere near to its
  end.

Examples:

  # Hurry
  fyrd try \
      -now

Options:

  -now                      At once.

Rare:

  -a-rather-long-name=<pattern>
                            Explained below.";
        assert_eq!(command_help("fyrd", &Page::of(&command)), expected);
    }

    #[test]
    fn every_help_fits_the_screen_and_has_an_example_with_valid_flags() {
        for command in crate::cli::commands() {
            let page = Page::of(&command);
            assert_fits_and_has_valid_example(&page, &command);
            for (page, subcommand) in page.subcommands.iter().zip(command.get_subcommands()) {
                assert_fits_and_has_valid_example(page, subcommand);
            }
        }
    }

    fn assert_fits_and_has_valid_example(page: &Page, command: &Command) {
        let help = command_help("fyrd", page);
        assert_eq!(help.lines().find(|line| line.len() > LINE_WIDTH), None);

        let examples = page.examples.join("\n").replace("\\\n", "");
        let calls = examples
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(|line| line.split("&&"));
        let start = format!("fyrd {}", page.name);
        let calls: Vec<&str> = calls
            .filter_map(|call| Some(call.split_once(&start)?.1))
            .collect();
        assert!(!calls.is_empty(), "{} has no example", page.name);

        for call in calls {
            let mut words: Vec<_> = call.split_whitespace().map(Into::into).collect();
            while !words.is_empty() {
                let parsed = flags::parse_leading(command.clone(), &words).expect(call);
                words = parsed.words().iter().skip(1).cloned().collect();
            }
        }
    }

    #[test]
    fn general_help_lists_each_command_once_with_its_summary() {
        let commands = crate::cli::commands();
        let help = general_help("fyrd", &commands);
        let mut listed: Vec<&str> = help.lines().filter(|line| line.starts_with("    ")).collect();
        listed.sort_unstable();

        let line = |command: &Command| format!("    {:16}{}", command.get_name(), Page::of(command).summary);
        assert_eq!(listed, Vec::from_iter(commands.iter().map(line)));
    }
}
