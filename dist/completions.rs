//! Generates shell completions. Like the binary, they accept flags with one or two dashes, and values after `=`.

use std::any::TypeId;
use std::fmt::Write as _;

use clap::{Arg, Command};

/// The values of each flag, and whether the flag also accepts a file.
const VALUES: [(&str, &str, bool); 11] = [
    ("cipher", "aes256gcm chacha20poly1305", false),
    ("format", "text json", false),
    ("handler-order", "sequential independent", false),
    ("handler-shell", "system none", false),
    ("log-format", "text json", false),
    ("log-level", "trace debug info warn err", false),
    ("network", "lan wan regions", false),
    ("profile", "lan wan local", true),
    ("sort", "name address status", false),
    ("status", "alive leaving left failed", false),
    ("wait", "all", false),
];

/// The subcommands of each command.
const WORDS: [(&str, &str); 4] = [
    ("handlers", "list run"),
    (
        "keys",
        "install use remove list export recover rotate hosts trust renew token",
    ),
    ("service", "install uninstall run"),
    ("snapshot", "inspect export"),
];

/// The scripts, by their names.
pub fn all(commands: &[Command]) -> [(&'static str, String); 4] {
    [
        ("fyrd.bash", bash(commands)),
        ("_fyrd", zsh(commands)),
        ("fyrd.fish", fish(commands)),
        ("_fyrd.ps1", powershell(commands)),
    ]
}

fn flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let named = |arg| Arg::get_long(arg).map(|name| (name, arg));
    command.get_arguments().filter_map(named)
}

fn values(flag: &str) -> Option<(&'static str, bool)> {
    let found = VALUES.iter().find(|(name, ..)| *name == flag);
    found.map(|(_, words, or_file)| (*words, *or_file))
}

fn words(command: &Command) -> &'static str {
    let found = WORDS.iter().find(|(name, _)| *name == command.get_name());
    found.map_or("", |(_, words)| words)
}

fn takes_value(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() != TypeId::of::<bool>()
}

/// The first sentence of a help text, with `escape` in front of each of these characters.
fn help(text: Option<&clap::builder::StyledStr>, special: &[char], escape: &str) -> String {
    let text = text.map_or_default(ToString::to_string);
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let sentence = text.split(". ").next().unwrap_or_default().trim_end_matches('.');
    let escaped = sentence.chars().map(|c| {
        let escape = if special.contains(&c) { escape } else { "" };
        format!("{escape}{c}")
    });
    escaped.collect()
}

fn bash(commands: &[Command]) -> String {
    let (mut of_commands, mut names) = (String::new(), Vec::new());
    for command in commands {
        let flags: Vec<&str> = flags(command).map(|(name, _)| name).collect();
        let (name, words) = (command.get_name(), words(command));
        let _ = writeln!(
            of_commands,
            "        {name}) flags='{}' words='{words}' ;;",
            flags.join(" ")
        );
        names.push(name);
    }
    let of_flags: String = VALUES
        .iter()
        .map(|(flag, words, _)| format!("        {flag}) flags='' words='{words}' ;;\n"))
        .collect();
    format!(
        r#"# shellcheck shell=bash disable=SC2207
_fyrd() {{
    local current=${{COMP_WORDS[COMP_CWORD]}} before=${{COMP_WORDS[COMP_CWORD - 1]}} flags='' words='' dashes=''
    if [ "$COMP_CWORD" -eq 1 ]; then
        COMPREPLY=($(compgen -W '{}' -- "$current"))
        return
    fi
    # bash splits -flag=value into three words.
    if [ "$current" = = ]; then
        current=''
    elif [ "$before" = = ]; then
        before=${{COMP_WORDS[COMP_CWORD - 2]}}
    fi
    case ${{COMP_WORDS[1]}} in
{of_commands}    esac
    before=${{before/#--/-}}
    [[ $before != -* ]] || case ${{before#-}} in
{of_flags}    esac
    case $current in
        --*) dashes=-- ;;
        -*) dashes=- ;;
    esac
    if [ -n "$dashes" ]; then
        COMPREPLY=($(compgen -P "$dashes" -W "$flags" -- "${{current#"$dashes"}}"))
    else
        COMPREPLY=($(compgen -W "$words" -- "$current"))
    fi
}}
# Where nothing fits, files are offered.
complete -o bashdefault -o default -F _fyrd fyrd
"#,
        names.join(" ")
    )
}

fn zsh(commands: &[Command]) -> String {
    let special = ['\\', '\'', '[', ']', ':'];
    // In single quotes, a quote ends the text, stands for itself, and begins the text again.
    let quoted = |text| help(text, &special, "\\").replace("\\'", "'\\''");
    let (mut names, mut cases) = (String::new(), String::new());
    for command in commands {
        let name = command.get_name();
        let _ = writeln!(names, "        '{name}:{}'", quoted(command.get_about()));
        let _ = write!(cases, "        {name}) _arguments");
        for (flag, arg) in flags(command) {
            let value = match values(flag) {
                _ if !takes_value(arg) => String::new(),
                Some((words, true)) => format!(":value:{{compadd -- {words}; _files}}"),
                Some((words, false)) => format!(":value:({words})"),
                None => ":value:_files".to_owned(),
            };
            let equals = if takes_value(arg) { "=" } else { "" };
            let help = quoted(arg.get_help());
            let _ = write!(
                cases,
                " \\\n            '*'{{-,--}}'{flag}{equals}[{help}]{value}'"
            );
        }
        let _ = match words(command) {
            "" => writeln!(cases, " \\\n            '*:word:_files' ;;"),
            words => writeln!(cases, " \\\n            '1:word:({words})' '*:word:_files' ;;"),
        };
    }
    format!(
        r#"#compdef fyrd
_fyrd() {{
    local command=$words[2]
    local -a commands=(
{names}    )
    if (( CURRENT == 2 )); then
        _describe command commands
        return
    fi
    shift words
    (( CURRENT-- ))
    case $command in
{cases}    esac
}}
if [ "$funcstack[1]" = _fyrd ]; then _fyrd "$@"; else compdef _fyrd fyrd; fi
"#
    )
}

fn fish(commands: &[Command]) -> String {
    let quoted = |text| help(text, &['\\', '\''], "\\");
    let mut script = "function __fyrd_runs
    set -l words (commandline -opc)
    test (count $words) -gt 1 -a \"$words[2]\" = \"$argv[1]\"
end
complete -c fyrd -n 'test (count (commandline -opc)) -eq 1' -f
"
    .to_owned();
    for command in commands {
        let name = command.get_name();
        let about = quoted(command.get_about());
        let _ = writeln!(
            script,
            "complete -c fyrd -n 'test (count (commandline -opc)) -eq 1' -a {name} -d '{about}'"
        );
        let start = format!("complete -c fyrd -n '__fyrd_runs {name}'");
        if !words(command).is_empty() {
            let _ = writeln!(script, "{start} -f -a '{}'", words(command));
        }
        for (flag, arg) in flags(command) {
            let value = match values(flag) {
                _ if !takes_value(arg) => String::new(),
                Some((words, true)) => format!(" -r -F -a '{words}'"),
                Some((words, false)) => format!(" -x -a '{words}'"),
                None => " -r -F".to_owned(),
            };
            let help = quoted(arg.get_help());
            let _ = writeln!(script, "{start} -o {flag} -l {flag}{value} -d '{help}'");
        }
    }
    script
}

fn powershell(commands: &[Command]) -> String {
    let quoted = |text| help(text, &['\''], "'");
    let mut data = String::new();
    for command in commands {
        let (name, about) = (command.get_name(), quoted(command.get_about()));
        let _ = writeln!(data, "        '{name}' = @{{");
        let _ = writeln!(
            data,
            "            about = '{about}'; words = '{}'",
            words(command)
        );
        let _ = writeln!(data, "            flags = [ordered]@{{");
        for (flag, arg) in flags(command) {
            let _ = writeln!(data, "                '{flag}' = '{}'", quoted(arg.get_help()));
        }
        let _ = writeln!(data, "            }}\n        }}");
    }
    let of_flags: String = VALUES
        .iter()
        .map(|(flag, words, _)| format!("        '{flag}' = '{words}'\n"))
        .collect();
    format!(
        r#"Register-ArgumentCompleter -Native -CommandName fyrd -ScriptBlock {{
    param($word, $line, $cursor)
    $commands = [ordered]@{{
{data}    }}
    $values = @{{
{of_flags}    }}
    function offer($text, $help) {{
        if ($text -like "$word*") {{
            [System.Management.Automation.CompletionResult]::new($text, $text, 'ParameterValue', "$help ")
        }}
    }}
    $before = @($line.CommandElements | Where-Object {{ $_.Extent.EndOffset -lt $cursor }} | ForEach-Object {{ "$_" }})
    if ($before.Count -le 1) {{
        # Not `$commands.Keys`, which is the command named keys.
        foreach ($each in $commands.GetEnumerator()) {{ offer $each.Key $each.Value.about }}
        return
    }}
    $command = $commands[$before[1]]
    if (-not $command) {{ return }}
    if ($word -match '^(--?([^=]+)=)') {{
        $start, $flag = $Matches[1], $Matches[2]
        foreach ($value in -split $values[$flag]) {{ offer "$start$value" $flag }}
    }} elseif ($word -match '^--?') {{
        $dashes = $Matches[0]
        foreach ($flag in $command.flags.GetEnumerator()) {{ offer "$dashes$($flag.Key)" $flag.Value }}
    }} elseif ($before[-1] -match '^--?([^=]+)$' -and $values[$Matches[1]]) {{
        $flag = $Matches[1]
        foreach ($value in -split $values[$flag]) {{ offer $value $flag }}
    }} else {{
        foreach ($name in -split $command.words) {{ offer $name $before[1] }}
    }}
}}
"#
    )
}
