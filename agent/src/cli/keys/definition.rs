//! The help text and the flags of `keys`.

use clap::{Arg, Command};

use crate::cli::{flags, rpc};

pub fn define() -> Command {
    Command::new("keys")
        .about("Manage the cluster's encryption keys")
        .long_about(
            "Manage the encryption keys of the whole cluster.\n\n\
             install\tAdd a key to every member's keyring.\n\
             use\tMake an installed key the primary key.\n\
             remove\tRemove an old key. Refuses if that could lock out a live or failed member.\n\
             list\tList the installed keys and how many members have each.\n\
             export\tPrint the cluster's current key, for a new host or one that missed a rotation. \
             Refuses if the members that answer use different primary keys.\n\
             recover\tBring this host back after it has missed a key change. Reads the current key from standard \
             input, checks that another host uses it, makes it the only key, and rejoins.\n\
             rotate\tReplace the current key: install a new key, use it, and remove the old one. Generates \
             the new key unless you supply one.\n\n\
             All keys in a keyring decrypt; the primary key encrypts. Keys are shown by fingerprint, and \
             you can refer to an installed key by its fingerprint. A change fails unless every live member \
             confirms it. It is safe to run a failed command again.\n\n\
             Run 'rotate' on one host only: rotations that start at the same time can stop each other. If a \
             member is down, a command may wait for it or stop; see docs/keys.md#rotation-problems.\n\n\
             An agent needs a keyring file or a snapshot to keep key changes across restarts. 'use', \
             'remove' and 'rotate' warn about members that would lose them.\n\n\
             Put the new key in the configuration (-encrypt or encrypt_key) only after 'use' or 'rotate' \
             has succeeded. An agent that restarts with it earlier has only that key, and is isolated \
             until the others use it too.\n\n\
             Each host also has its own key pair, the host key. Fyrd uses host keys to exclude a stolen \
             host (-without) and to deliver a new key to hosts that were offline (-offline). Host keys \
             require an agent with -keyring-file. These subcommands manage them:\n\n\
             hosts\tList the known host keys, and check that 'rotate -without' would reach every live \
             host.\n\
             trust\tAccept the new host key of a reinstalled host, or readmit a host that was excluded.\n\
             renew\tReplace this host's host key.\n\
             token\tPrint a recovery token for a host that missed a rotation. Pass it to 'recover' \
             on that host.\n\n\
             With -here, a subcommand applies only to the local agent, so you can replace a stolen key \
             over SSH instead of gossip. The agent needs a keyring file or a snapshot. Finish each step on \
             all hosts before you start the next:\n\n\
             install -here\tRead the new key from standard input. The key is 'held back' (hidden from \
             other members) until the last step.\n\
             use -here\tMake the new key the primary key.\n\
             remove -here\tRemove all other keys. To cancel the change instead, pass the new key's \
             fingerprint.",
        )
        .after_help(
            "# Rotate the key in one command\n\
             fyrd keys rotate\n\
             # Rotate it step by step\n\
             key=$(fyrd keygen)\n\
             fyrd keys install \"$key\"\n\
             fyrd keys use \"$key\"\n\
             fyrd keys list\n\
             fyrd keys remove OLD_FINGERPRINT\n\
             # Save the current key for a new host\n\
             fyrd keys export -out=cluster.key\n\
             # Bring this host back after it has missed a rotation\n\
             ssh alpha fyrd keys export | fyrd keys recover\n\
             # Exclude a stolen host\n\
             fyrd keys rotate -without=laptop-7",
        )
        .override_usage(
            "keys [options]...\n\
             keys install|use|remove [options] key\n\
             keys list|export|recover [options]\n\
             keys rotate [options] [key]\n\
             keys hosts|renew [options]\n\
             keys trust fingerprint\n\
             keys token name...",
        )
        .args(general_flags())
        .args(rotation_flags().map(|arg| arg.help_heading("Options for rotate")))
        .args(serf_flags().map(|arg| arg.help_heading("Serf-compatible options")))
        .args(rpc::arguments())
}

pub(super) fn general_flags() -> [Arg; 6] {
    [
        flags::boolean(
            "force",
            "With 'use' and 'remove': proceed even if members would be locked out. With 'recover': take the key \
             without checking it, and do not join.",
        ),
        flags::string(
            "format",
            "text",
            "With 'list' and 'hosts': output format, text or json.",
        ),
        flags::boolean("here", "Change or list only the local agent's keys."),
        flags::string(
            "out",
            "<file>",
            "With 'export': write the key to this file instead of printing it. An existing file must be empty or \
             have one key.",
        ),
        flags::boolean(
            "print",
            "With 'list' and 'rotate': print the keys themselves, not just their fingerprints.",
        ),
        flags::duration(
            "timeout",
            "<duration>",
            "With 'rotate', 'use' and 'remove': how long to wait for members that are offline. Defaults to 2m for \
             a member that may be rebooting, and 30s for each step of a rotation.",
        ),
    ]
}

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
             prints. Requires agents with -keyring-file.",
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
             are also excluded. Defaults to a week ago.",
        ),
        flags::list(
            "trust",
            "<name>",
            "With -without: give the new key to this host even if -since would exclude it. Can be repeated.",
        ),
    ]
}

fn serf_flags() -> [Arg; 4] {
    [
        flags::string("install", "<key>", "Like 'install', with Serf's output."),
        flags::string(
            "use",
            "<key>",
            "Like 'use', with Serf's output, but never waits for rebooting members. Refuses only if a live \
             member reports that it lacks the key.",
        ),
        flags::string(
            "remove",
            "<key>",
            "Like 'remove', with Serf's output, but never waits for rebooting members.",
        ),
        flags::boolean(
            "list",
            "Like 'list', with Serf's output, which shows the keys themselves.",
        ),
    ]
}
