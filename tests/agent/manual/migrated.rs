//! The manual's procedures work on a host that was migrated from Serf. `alpha` and `gamma` start with Serf, and `beta`
//! is new.

use super::scripts::{recipe, retry_script, run_script};
use super::{read, start};
use crate::support::KEY_32;
use crate::support::hosts::Hosts;

const ALPHA: usize = 0;
const BETA: usize = 1;
const GAMMA: usize = 2;

#[test]
#[ignore = "root"]
fn debians_serf_package_with_a_keyring_file_can_be_migrated_and_rolled_back() {
    let hosts = serf_hosts(
        r#"echo "[\"$KEY\"]" >/var/lib/serf/ring
        echo '{"keyring_file": "/var/lib/serf/ring", "snapshot_path": "/var/lib/serf/snap"}' >/etc/serf/agent.json
        systemctl enable --now serf"#,
    );

    migrate(&hosts, "serf");
    run_manual_procedures(&hosts);
    roll_back(&hosts, "serf");
}

#[test]
#[ignore = "root"]
fn a_custom_unit_with_flags_and_an_environment_file_can_be_migrated_and_rolled_back() {
    let hosts = serf_hosts(
        r#"echo GREETING=hello >/etc/default/serf
        cat >/etc/systemd/system/serf-agent.service <<UNIT
[Service]
EnvironmentFile=/etc/default/serf
ExecStart=/usr/bin/serf agent -node=%H -bind=$(hostname -i) -role "" -config-dir=/etc/serf -encrypt $KEY \\
    -event-handler "query:greet=printenv GREETING"
[Install]
WantedBy=multi-user.target
UNIT
        systemctl enable --now serf-agent"#,
    );

    let advice = "if fyrd from-serf -check; then exit 1; fi
        fyrd from-serf -check -unit=serf-agent | grep 'has EnvironmentFile=,'
        mkdir /etc/systemd/system/fyrd.service.d
        printf '[Service]\\nEnvironmentFile=-/etc/default/serf\\n' >/etc/systemd/system/fyrd.service.d/override.conf
        systemctl daemon-reload";
    run_script(&hosts, &[ALPHA, GAMMA], advice);

    migrate(&hosts, "serf-agent");
    run_manual_procedures(&hosts);
    retry_script(
        &hosts,
        BETA,
        "fyrd query -wait=2 -timeout=2s greet | grep \"'gamma': hello\"",
    );

    let configure = "key=$(grep -m 1 '\"' /var/lib/fyrd/keyring | tr -d ' \",')
        sed -i \"s#-encrypt [^ ]*#-encrypt $key#\" /etc/systemd/system/serf-agent.service";
    run_script(&hosts, &[ALPHA], configure);
    roll_back(&hosts, "serf-agent");
}

#[test]
#[ignore = "root"]
fn serf_in_opt_can_be_migrated_and_rolled_back_after_replace_binary_and_a_rotation() {
    let hosts = serf_hosts(
        r#"install -D /usr/bin/serf /opt/serf/0.9/serf
        ln -s 0.9 /opt/serf/current
        chown nobody /var/lib/serf
        echo "{\"encrypt_key\": \"$KEY\", \"snapshot_path\": \"snap\"}" >/etc/serf/agent.json
        cat >/etc/systemd/system/serf.service <<UNIT
[Service]
User=nobody
WorkingDirectory=/var/lib/serf
ExecStart=/opt/serf/current/serf agent -config-dir /etc/serf
[Install]
WantedBy=multi-user.target
UNIT
        systemctl enable --now serf"#,
    );

    let replace = recipe("moving-from-serf.md", "Option 1", "migrate-serf replace-binary");
    run_script(&hosts, &[ALPHA], &replace);
    run_script(&hosts, &[GAMMA], &replace);
    hosts.reboot(ALPHA);
    // Root must name the agent of another user before it sends or fetches keys.
    let addressed = |script: &str| format!("export FYRD_RPC_ADDR=127.0.0.1:7373\n{script}");
    let check = "fyrd info | grep 'version = fyrd'; fyrd keys list | grep -F '[2/2]'";
    retry_script(&hosts, ALPHA, &addressed(check));
    let rotate = recipe("keys.md", "Rotate the key", "keys rotate");
    run_script(&hosts, &[ALPHA], &addressed(&rotate));

    migrate(&hosts, "serf");
    run_manual_procedures(&hosts);

    // Both options are rolled back, in reverse order.
    let configure = "key=$(grep -m 1 '\"' /var/lib/fyrd/keyring | tr -d ' \",')
        echo \"{\\\"encrypt_key\\\": \\\"$key\\\"}\" >/etc/serf/key.json";
    run_script(&hosts, &[ALPHA], configure);
    run_script(
        &hosts,
        &[ALPHA],
        &recipe("moving-from-serf.md", "Option 2", "migrate-serf restore-service"),
    );
    retry_script(&hosts, ALPHA, &addressed("fyrd keys list | grep -F '[3/3]'"));
    run_script(
        &hosts,
        &[ALPHA],
        &recipe("moving-from-serf.md", "Option 1", "restore-binary"),
    );
    assert_runs_serf(&hosts);
}

/// `alpha` has neither join addresses nor a snapshot, so only the script can bring it back.
#[test]
#[ignore = "root"]
fn a_migrated_seed_keeps_its_cluster_and_its_dependent_units() {
    // Serf stops retrying once it has joined itself, so `gamma` must not be its own seed: `alpha` may start later.
    let hosts = serf_hosts(
        r#"echo '{"retry_join": ["10.0.0.1"], "retry_interval": "1s"}' >/etc/serf/join.json
        [ "$(hostname)" = gamma ] || rm /etc/serf/join.json
        echo "{\"encrypt_key\": \"$KEY\", \"tags\": {\"role\": \"lb\"}}" >/etc/serf/serf.json
        systemctl enable --now serf"#,
    );

    run_shell_test(&hosts, "a_seed_keeps_its_cluster_and_its_dependent_units");
    reboot(&hosts, ALPHA, "fyrd", 2);
    run_script(
        &hosts,
        &[ALPHA],
        "systemctl is-active app; ! systemctl is-active serf",
    );

    let own = r#"echo '{"tags": {"role": "web"}, "retry_join": ["10.0.0.1"]}' >/etc/fyrd/host.json"#;
    run_script(&hosts, &[BETA], own);
    let add = recipe("production.md", "Add a host", "for host");
    run_script(&hosts, &[ALPHA], &add.replace(" 10.0.0.3", ""));
    retry_script(
        &hosts,
        GAMMA,
        "serf members -tag role=web | grep beta; serf members -tag role=lb | grep alpha",
    );

    run_shell_test(&hosts, "a_rollback_waits_for_the_dependent_units");
    assert_runs_serf(&hosts);
}

#[test]
#[ignore = "root"]
fn a_host_with_the_default_snapshot_repeats_no_event_after_a_rollback_to_serf() {
    let hosts = serf_hosts(
        r#"echo "{\"encrypt_key\": \"$KEY\"}" >/etc/serf/agent.json
        systemctl enable --now serf"#,
    );
    run_shell_test(
        &hosts,
        "a_second_migration_repeats_no_event_that_serf_has_handled",
    );
}

#[test]
#[ignore = "root"]
fn migrate_serf_succeeds_only_when_the_host_has_rejoined() {
    let hosts = serf_hosts("systemctl enable --now serf");
    run_shell_test(&hosts, "run_serf_as_nobody_with_state_files");

    // On a busy machine, these cases together exceed the timeout of one step.
    for case in [
        "bad_input_changes_nothing",
        "an_init_script_is_referred_to_the_manual",
        "serf_returns_if_the_copy_fails",
        "the_user_of_the_unit_can_read_what_a_stopped_agent_left",
        "lost_members_fail_every_run",
        "a_second_run_applies_the_fix",
        "a_host_that_was_alone_needs_no_member",
        "serf_can_read_the_keyring_after_each_rollback",
        "only_a_keyring_that_serf_cannot_read_is_rewritten",
    ] {
        run_shell_test(&hosts, case);
    }
}

#[test]
#[ignore = "root"]
fn a_rollback_uses_the_newest_state_and_the_right_snapshot() {
    let hosts = serf_hosts(
        r#"echo "[\"$KEY\"]" >/var/lib/serf/ring
        echo '{"keyring_file": "/var/lib/serf/ring", "snapshot_path": "/var/lib/serf/snap",
            "tags_file": "/var/lib/serf/tags"}' >/etc/serf/agent.json
        systemctl enable --now serf"#,
    );
    for case in [
        "a_wrong_snapshot_path_changes_nothing",
        "the_state_of_a_disabled_agent_is_copied_back",
        "newer_files_of_serf_are_kept",
        "a_start_of_fyrd_by_hand_does_not_restore_a_retired_key",
        "a_copy_that_failed_halfway_is_repeated",
        "a_damaged_snapshot_does_not_prevent_a_rollback",
        "a_second_rollback_does_not_restart_a_serf_without_files",
    ] {
        run_shell_test(&hosts, case);
    }
}

/// Runs a function of `migrate_serf.sh` on `alpha`.
fn run_shell_test(hosts: &Hosts, name: &str) {
    run_script(
        hosts,
        &[ALPHA],
        &format!("{}\n{name}", read("../tests/agent/manual/migrate_serf.sh")),
    );
}

/// Such a host was migrated by hand, and lacks the package's file.
#[test]
#[ignore = "root"]
fn a_host_with_encrypt_key_in_its_config_can_be_restored_after_a_rotation() {
    let hosts = serf_hosts(
        r#"rm /etc/fyrd/*.json
        cp /etc/serf/join.json /etc/fyrd
        echo "{\"node_name\": \"$(hostname)\", \"encrypt_key\": \"$KEY\"}" >/etc/fyrd/zz-flags.json
        systemctl enable --now fyrd"#,
    );
    run_script(
        &hosts,
        &[ALPHA],
        &recipe("keys.md", "Rotate the key", "keys rotate"),
    );
    restore_gamma(&hosts);
    retry_script(&hosts, GAMMA, "fyrd keys list | grep -F '[2/2]'");
}

/// Starts hosts, and runs this script on `alpha` and `gamma`, which must then form a cluster.
fn serf_hosts(script: &str) -> Hosts {
    let hosts = start();
    run_script(&hosts, &[ALPHA, GAMMA], &install_script());
    let seeds = r#"{"retry_join": ["10.0.0.1", "10.0.0.3"], "retry_interval": "1s"}"#;
    // Some tests run Serf as nobody, who must be able to read its configuration despite the umask.
    let common = format!(
        "KEY={KEY_32}
        mkdir -p /var/lib/serf
        install -d -g nogroup -m 2755 /etc/serf
        echo '{seeds}' >/etc/serf/join.json"
    );
    run_script(&hosts, &[ALPHA, GAMMA], &format!("{common}\n{script}"));
    retry_script(&hosts, ALPHA, "serf members -status=alive | grep gamma");
    hosts
}

fn migrate(hosts: &Hosts, unit: &str) {
    let switch = recipe("moving-from-serf.md", "Option 2", "migrate-serf switch-service");
    for host in [ALPHA, GAMMA] {
        run_script(
            hosts,
            &[host],
            &switch.replace("service serf", &format!("service {unit}")),
        );
        retry_script(hosts, host, "fyrd keys list | grep -F '[2/2]'");
    }

    reboot(hosts, ALPHA, "fyrd", 2);
    run_script(
        hosts,
        &[ALPHA],
        &format!("systemctl is-active fyrd; ! systemctl is-active {unit}"),
    );
}

fn install_script() -> String {
    let block = recipe("moving-from-serf.md", "Before you start", "migrate-serf");
    block.lines().next().expect("a command").to_owned()
}

/// Reboots a host, and waits until its agent reports `runtime` as its version and reaches `members` members.
fn reboot(hosts: &Hosts, host: usize, runtime: &str, members: usize) {
    hosts.reboot(host);
    let check =
        format!("fyrd info | grep 'version = {runtime}'; fyrd keys -list | grep -F '[{members}/{members}]'");
    retry_script(hosts, host, &check);
}

/// Adds `beta`, rotates the key, restores `gamma` from its backup, and rotates again.
fn run_manual_procedures(hosts: &Hosts) {
    let add = recipe("production.md", "Add a host", "for host");
    run_script(hosts, &[ALPHA], &add.replace(" 10.0.0.3", ""));
    let rotate = || {
        // `beta` can learn of the restored `gamma` later than `alpha` does, and would then list only two
        // members.
        for host in [ALPHA, BETA] {
            retry_script(hosts, host, "fyrd keys list | grep -F '[3/3]'");
        }
        run_script(
            hosts,
            &[ALPHA],
            &recipe("keys.md", "Rotate the key", "keys rotate"),
        );
        let old_key_is_gone = format!("fyrd keys -list >keys; grep -F '[3/3]' keys; ! grep -F {KEY_32} keys");
        run_script(hosts, &[BETA], &old_key_is_gone);
    };

    rotate();
    run_script(hosts, &[ALPHA, BETA, GAMMA], "fyrd keys hosts | grep 'this host'");
    restore_gamma(hosts);
    rotate();
}

fn restore_gamma(hosts: &Hosts) {
    let section = "Back up and restore";
    run_script(
        hosts,
        &[GAMMA],
        &recipe("production.md", section, "-cf fyrd-config.tar"),
    );
    let lose = "systemctl stop fyrd; dpkg --purge fyrd; rm -rf /etc/systemd/system/fyrd.service.d";
    run_script(hosts, &[GAMMA], lose);
    run_script(hosts, &[GAMMA], &recipe("production.md", section, "hostnamectl"));
    retry_script(hosts, GAMMA, "fyrd members -status=alive | grep alpha");
}

fn roll_back(hosts: &Hosts, unit: &str) {
    let restore = recipe("moving-from-serf.md", "Option 2", "migrate-serf restore-service");
    run_script(
        hosts,
        &[ALPHA],
        &restore.replace("service serf", &format!("service {unit}")),
    );
    assert_runs_serf(hosts);
}

fn assert_runs_serf(hosts: &Hosts) {
    retry_script(
        hosts,
        ALPHA,
        "serf info | grep 'version = go'; serf keys -list | grep -F '[3/3]'",
    );
    hosts.reboot(ALPHA);
    retry_script(
        hosts,
        ALPHA,
        "serf info | grep 'version = go'; systemctl show fyrd | grep -x ActiveState=inactive",
    );
}
