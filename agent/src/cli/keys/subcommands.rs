//! The help of each subcommand of `keys`. The command line is parsed with the flags of `keys` itself, so the flags
//! here only select and describe those that the subcommand takes.

use clap::{Arg, Command};

use crate::cli::{flags, rpc};

/// All subcommands, in the order of the help.
pub(super) fn all() -> [Command; 11] {
    [
        rotate(),
        install(),
        use_key(),
        remove(),
        list(),
        export(),
        recover(),
        hosts(),
        trust(),
        renew(),
        token(),
    ]
    .map(|subcommand| subcommand.args(rpc::arguments()))
}

fn rotate() -> Command {
    Command::new("rotate")
        .about("Replace the current key: install, use and remove in one command")
        .long_about(format!(
            "Replace the current key: install a new key, use it, and remove the old one. Generates the new key \
             unless you supply one, or the fingerprint of an installed one. {CONFIRMATION}\n\n\
             Run it on one host only: rotations that start at the same time can stop each other. {MEMBER_DOWN}\n\n\
             {PERSISTENCE} Put the new key in the configuration only after the command has succeeded.\n\n\
             After a theft, use -without: anyone who has the old key can read the new one in an ordinary \
             rotation. -without and -offline need host keys; see 'fyrd keys hosts -help'."
        ))
        .after_help(
            "# Rotate the key\n\
             fyrd keys rotate\n\
             # Let failed members fetch the new key if they return within two weeks\n\
             fyrd keys rotate -offline=336h\n\
             # Exclude a stolen host\n\
             fyrd keys rotate -without=laptop-7",
        )
        .override_usage("keys rotate [options] [key]")
        .args([
            flags::boolean("print", "Print the new key itself, not just its fingerprint."),
            flags::duration(
                "timeout",
                "<duration>",
                "How long to wait for members that are offline. Defaults to 2m for a member that may be \
                 rebooting, and 30s for each step.",
            ),
        ])
        .arg(skip_left_flag())
        .args(rotation_flags())
}

fn install() -> Command {
    Command::new("install")
        .about("Add a key to every member's keyring")
        .long_about(format!(
            "Add a key to every member's keyring. Members then decrypt with it, but do not encrypt with it until \
             you run 'fyrd keys use'. {CONFIRMATION}\n\n\
             Do not put the key in the configuration until 'use' has succeeded."
        ))
        .after_help(
            "key=$(fyrd keygen)\n\
             fyrd keys install \"$key\"",
        )
        .override_usage(
            "keys install [options] key\n\
             keys install -here [options]",
        )
        .arg(flags::boolean("force", "Proceed even if other members refuse this host's key."))
        .arg(flags::boolean(
            "here",
            "Read the key from standard input, and install it on the local agent only. The key is held back \
             (hidden from other members) until 'remove -here'. See 'fyrd keys -help' for the steps.",
        ))
}

fn use_key() -> Command {
    Command::new("use")
        .about("Make an installed key the primary key")
        .long_about(format!(
            "Make an installed key, given as a key or a fingerprint, the primary key of every member. Refuses if \
             that could lock out a member. {CONFIRMATION} {MEMBER_DOWN}\n\n\
             {PERSISTENCE}"
        ))
        .after_help("fyrd keys use \"$key\"")
        .override_usage(
            "keys use [options] key\n\
             keys use -here [options]",
        )
        .args(lockout_flags())
        .arg(skip_left_flag())
        .arg(flags::boolean(
            "here",
            "Make the key from 'install -here' the primary key of the local agent only.",
        ))
}

fn remove() -> Command {
    Command::new("remove")
        .about("Remove an old key from every member's keyring")
        .long_about(format!(
            "Remove an old key, given as a key or a fingerprint, from every member's keyring. Refuses if that \
             could lock out a live or failed member. {CONFIRMATION} {MEMBER_DOWN}\n\n\
             {PERSISTENCE}"
        ))
        .after_help(
            "fyrd keys list\n\
             fyrd keys remove OLD_FINGERPRINT",
        )
        .override_usage(
            "keys remove [options] key\n\
             keys remove -here [options] [fingerprint]",
        )
        .args(lockout_flags())
        .arg(flags::boolean(
            "here",
            "After 'use -here', remove all other keys from the local agent only. To cancel the change instead, \
             pass the new key's fingerprint.",
        ))
}

fn list() -> Command {
    Command::new("list")
        .about("List the installed keys")
        .long_about(
            "List the installed keys by fingerprint, and how many members have each. Other subcommands accept \
             the fingerprint in place of an installed key.",
        )
        .after_help("fyrd keys list")
        .override_usage("keys list [options]")
        .args([
            format_flag(),
            flags::boolean("print", "Print the keys themselves, not just their fingerprints."),
            flags::boolean("here", "List only the local agent's keys."),
        ])
}

fn export() -> Command {
    Command::new("export")
        .about("Print the current key, for a new or locked-out host")
        .long_about(
            "Print the cluster's current key, for a new host or one that missed a rotation. Run it on a host \
             that took part in the last rotation. Refuses if the members that answer use different primary keys.",
        )
        .after_help(
            "# Save the current key for a new host\n\
             fyrd keys export -out=cluster.key\n\
             # Copy the file securely to that host, and start its agent there\n\
             fyrd agent -keyring-file=cluster.key -retry-join=10.0.0.1\n\
             # Bring this host back after it has missed a rotation\n\
             ssh alpha fyrd keys export | fyrd keys recover",
        )
        .override_usage("keys export [options]")
        .arg(flags::string(
            "out",
            "<file>",
            "Write the key to this file instead of printing it. An existing file must be empty or have one key.",
        ))
}

fn recover() -> Command {
    Command::new("recover")
        .about("Bring this host back after it has missed a key change")
        .long_about(
            "Bring this host back after it has missed a key change. Keep its agent running. The command reads \
             the current key from standard input, checks that another host uses it, makes it the only key, and \
             rejoins.\n\n\
             Get the key with 'fyrd keys export' on a host that took part in the rotation. A recovery token from \
             'fyrd keys token' works too.",
        )
        .after_help(
            "# Fetch the key from the host alpha\n\
             ssh alpha fyrd keys export | fyrd keys recover\n\
             # Read the key or a recovery token from a file\n\
             fyrd keys recover <current.key",
        )
        .override_usage("keys recover [options]")
        .arg(flags::boolean(
            "force",
            "Take the key without checking it, and do not join.",
        ))
}

fn hosts() -> Command {
    Command::new("hosts")
        .about("List the known host keys")
        .long_about(format!(
            "List the known host keys, and check that 'rotate -without' would reach every live host.\n\n\
             Each host has its own key pair, the host key. Fyrd uses host keys to exclude a stolen host \
             ('rotate -without') and to deliver a new key to hosts that were offline ('rotate -offline' and \
             'token'). {HOST_KEYS}"
        ))
        .after_help("fyrd keys hosts")
        .override_usage("keys hosts [options]")
        .arg(format_flag())
}

fn trust() -> Command {
    Command::new("trust")
        .about("Accept a reinstalled or excluded host's host key")
        .long_about(format!(
            "Accept the new host key of a reinstalled host, or lift the revocation of an excluded host, which then \
             needs a token from 'fyrd keys token' to rejoin. Read the fingerprint from the line marked \"this host\" \
             in 'fyrd keys hosts' on that host, then run this command on any other host. {HOST_KEYS}"
        ))
        .after_help("fyrd keys trust 5d0f1c0e9a3b47d28e6f00c1b2a39485")
        .override_usage("keys trust [options] fingerprint")
}

fn renew() -> Command {
    Command::new("renew")
        .about("Replace this host's host key")
        .long_about(format!(
            "Replace this host's host key, for example because a backup of it has leaked. The agent announces \
             the new one to all other hosts. {HOST_KEYS}"
        ))
        .after_help("fyrd keys renew")
        .override_usage("keys renew [options]")
}

fn token() -> Command {
    Command::new("token")
        .about("Print a recovery token for a host that missed a rotation")
        .long_about(format!(
            "Print a recovery token for a host that missed a rotation. Pass it to 'fyrd keys recover' on that \
             host. The token is the current key, encrypted for that host alone, so it needs no secure channel. \
             {HOST_KEYS}"
        ))
        .after_help(
            "# On a member\n\
             fyrd keys token beta >token.txt\n\
             # On the host beta, with a copy of the file\n\
             fyrd keys recover <token.txt",
        )
        .override_usage("keys token [options] name...")
}

/// The flags that only `rotate` takes.
pub(super) fn rotation_flags() -> [Arg; 6] {
    [
        flags::string(
            "cipher",
            "aes256gcm",
            "Cipher of the generated key: aes256gcm or chacha20poly1305. Defaults to chacha20poly1305 if the \
             cluster already uses it.",
        ),
        flags::list(
            "old",
            "<key>",
            "Old key to remove. Required if the keyring has several old keys. Can be repeated.",
        ),
        flags::duration(
            "offline",
            "<duration>",
            "Do not wait for failed members. If they return within this time, such as 336h, they fetch the \
             new key automatically. Hosts that return later need the recovery tokens that the command \
             prints. Requires agents with a snapshot or a keyring file.",
        ),
        flags::list(
            "without",
            "<name>",
            "Exclude this host, for example because it was stolen. It does not receive the new key. Can be \
             repeated.",
        ),
        flags::string(
            "since",
            "<date>",
            "With -without: date of the theft, such as 2026-03-01. Hosts first seen on or after this date \
             are also excluded. The day begins at local midnight; east of UTC, hosts from the day before \
             can be excluded too. Defaults to a week ago.",
        ),
        flags::list(
            "trust",
            "<name>",
            "With -without: give the new key to this host even if -since would exclude it. Can be repeated.",
        ),
    ]
}

fn lockout_flags() -> [Arg; 2] {
    [
        flags::boolean("force", "Proceed even if members would be locked out."),
        flags::duration(
            "timeout",
            "<duration>",
            "How long to wait for a member that may be rebooting. Defaults to 2m.",
        ),
    ]
}

fn skip_left_flag() -> Arg {
    flags::boolean(
        "skip-left",
        "After the wait, go on without members that have left, which locks them out. For autoscaled clusters.",
    )
}

fn format_flag() -> Arg {
    flags::string("format", "text", "Output format, text or json.")
}

const CONFIRMATION: &str =
    "The command fails unless every live member confirms the change. It is safe to run it again.";

const MEMBER_DOWN: &str =
    "If a member is down, the command may wait for it or stop; see docs/keys.md#a-host-is-off.";

const PERSISTENCE: &str = "An agent needs a keyring file or a snapshot to keep the change across restarts. The \
    command warns about members that would lose it.";

const HOST_KEYS: &str = "Host keys require agents with a snapshot or a keyring file.";
