//! The help text and the flags of `keys`.

use clap::{Arg, Command};

use super::subcommands::{self, rotation_flags};
use crate::cli::{flags, rpc};

pub fn define() -> Command {
    let subcommands = subcommands::all();
    let summaries = subcommands.each_ref().map(|subcommand| {
        let summary = subcommand.get_about().unwrap_or_default();
        format!("{}\t{summary}", subcommand.get_name())
    });

    Command::new("keys")
        .about("Manage the cluster's encryption keys")
        .long_about(format!(
            "Manage the encryption keys of the whole cluster. All keys in a keyring decrypt; the primary key \
             encrypts. Run 'fyrd keys SUBCOMMAND -help' for a subcommand's options and examples.\n\n\
             {}\n\n\
             Put a new key in the configuration (-encrypt or encrypt_key) only after 'use' or 'rotate' \
             has succeeded. An agent that restarts with it earlier encrypts with it, and may be isolated \
             until the others use it too.\n\n\
             To replace a stolen key over SSH instead of gossip, use -here, which applies only to the local \
             agent. The agent needs a keyring file or a snapshot. Finish each step on all hosts before you start \
             the next:\n\n\
             install -here\tRead the new key from standard input.\n\
             use -here\tMake the new key the primary key.\n\
             remove -here\tRemove all other keys.",
            summaries.join("\n")
        ))
        .after_help(
            "# Rotate the key in one command\n\
             fyrd keys rotate\n\
             # Rotate it step by step; for ChaCha20, give keygen -cipher=chacha20poly1305\n\
             key=$(fyrd keygen)\n\
             fyrd keys install \"$key\"\n\
             fyrd keys use \"$key\"\n\
             fyrd keys list\n\
             fyrd keys remove OLD_FINGERPRINT",
        )
        .override_usage(
            "keys [options]...\n\
             keys rotate|install|use|remove|list|export|recover ...\n\
             keys hosts|trust|renew|token ...",
        )
        .subcommands(subcommands)
        .args(subcommand_flags().map(|arg| arg.hide(true)))
        .args(serf_flags().map(|arg| arg.help_heading("Serf-compatible options")))
        .args(rpc::arguments())
}

/// The flags of all subcommands. Only shell completions show these descriptions; each subcommand's help has its own.
pub(super) fn subcommand_flags() -> impl Iterator<Item = Arg> {
    let general = [
        flags::boolean(
            "force",
            "With 'install', 'use', 'remove' and 'recover': skip the checks.",
        ),
        flags::string(
            "format",
            "text",
            "With 'list' and 'hosts': output format, text or json.",
        ),
        flags::boolean("here", "Change or list only the local agent's keys."),
        flags::string("out", "<file>", "With 'export': write the key to this file."),
        flags::boolean("print", "With 'list' and 'rotate': print the keys themselves."),
        flags::boolean(
            "skip-left",
            "With 'rotate' and 'use': go on without members that have left.",
        ),
        flags::duration(
            "timeout",
            "<duration>",
            "With 'rotate', 'use' and 'remove': how long to wait for members that are offline.",
        ),
    ];
    general.into_iter().chain(rotation_flags())
}

fn serf_flags() -> [Arg; 4] {
    [
        flags::string("install", "<key>", "Like 'install', with Serf's output."),
        flags::string(
            "use",
            "<key>",
            "Like 'use', with Serf's output, but never waits for rebooting members, and does not stop for \
             Serf members that have left.",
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_subcommands_document_exactly_the_flags_that_the_help_of_keys_hides() {
        let form = |arg: &Arg| (arg.get_id().to_string(), flags::is_boolean(arg));
        let subcommands = subcommands::all();
        let documented = subcommands.iter().flat_map(Command::get_arguments).map(form);
        let parsed = subcommand_flags().chain(rpc::arguments()).map(|arg| form(&arg));
        assert_eq!(BTreeSet::from_iter(documented), BTreeSet::from_iter(parsed));
    }
}
