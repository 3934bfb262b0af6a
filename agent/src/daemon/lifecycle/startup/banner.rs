//! The summary of settings that a starting agent prints, in Serf's format.

use crate::daemon::log::console::Console;
use crate::daemon::setup::Setup;

pub(super) fn print_banner(setup: &Setup, encrypted: bool, console: &Console) {
    console.headline("Serf agent running!");

    let node = setup.node();
    console.detail(&format!("                  Node name: '{}'", node.name));
    console.detail(&format!("                  Bind addr: '{}'", setup.bind));
    if let Some(addr) = setup.advertise {
        console.detail(&format!("Advertise addr: '{addr}'"));
    }
    console.detail(&format!(
        "                   RPC addr: '{}'",
        setup.options.rpc_addr
    ));
    console.detail(&format!("                  Encrypted: {encrypted}"));
    let label = &setup.options.label;
    if !label.is_empty() {
        console.detail(&format!("                      Label: '{label}'"));
    }
    console.detail(&format!(
        "                   Snapshot: {}",
        setup.snapshot.is_some()
    ));
    if setup.options.snapshot_path.is_empty()
        && let Some(path) = &setup.snapshot
    {
        console.detail(&format!("              Snapshot path: '{}'", path.display()));
    }
    console.detail(&format!("                    Profile: {}", node.profile.name));
    console.detail(&format!("Message Compression Enabled: {}", node.compress));
    if let Some(settings) = &setup.mdns {
        console.detail(&format!("               mDNS cluster: {}", settings.cluster));
    }
}
