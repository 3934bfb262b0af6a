//! Who can read the service's files. The cases are in `permissions.sh`, because they need real users and groups.

use std::fs;

use crate::support::hosts::{Hosts, package};

#[test]
#[ignore = "root"]
fn the_service_works_with_a_strict_umask_or_names_the_cure() {
    run(&[
        "only_a_first_installation_sets_the_setgid_bit",
        "permission_denied_names_a_cure_that_works",
    ]);
}

#[test]
#[ignore = "root"]
fn replaced_files_keep_their_readers_or_the_operator_is_told() {
    run(&[
        "rendered_files_and_the_tags_file_keep_their_acl",
        "a_lost_owner_or_group_is_reported_once",
        "export_replaces_a_colleagues_file_only_if_its_readers_stay",
        "an_acl_that_cannot_be_copied_only_causes_a_warning",
    ]);
}

#[test]
#[ignore = "root"]
fn handlers_can_use_setgid_directories_but_gain_no_privileges() {
    run(&[
        "a_handler_can_copy_and_chmod_a_setgid_directory",
        "a_setuid_program_gives_a_handler_no_privileges",
    ]);
}

fn run(cases: &[&str]) {
    let hosts = Hosts::start(&["alpha"]);
    hosts.succeed(
        0,
        "fyrd keygen -out=/var/lib/fyrd/keyring; systemctl enable --now fyrd",
    );
    let home = hosts.root(0).join("root");
    fs::copy(package(), home.join("fyrd.deb")).unwrap();
    fs::write(
        home.join("rpm-post.sh"),
        include_str!("../../../dist/rpm/post.sh"),
    )
    .unwrap();
    fs::write(home.join("permissions.sh"), include_str!("permissions.sh")).unwrap();

    for case in cases {
        hosts.succeed(0, &format!(". /root/permissions.sh; {case}"));
    }
}
