#!/usr/bin/env bash
# Installs the RPM, and checks who can read the configuration. tests/dist.sh runs each case as root of a temporary
# overlay: rpm.sh CASE PACKAGE
set -euo pipefail
package=$2

fail() { echo "tests/dist/rpm.sh: $*" >&2; exit 1; }

install_package() {
    local output
    # On Debian, the RPM database does not list the system's libraries.
    output=$(rpm --install --nodeps "$package" 2>&1) || fail "$output"
    if grep 'does not exist' <<<"$output"; then fail "a file is unpacked before its group exists"; fi
}

assert_only_the_agent_can_read() {
    runuser -u fyrd -- test -r /etc/fyrd/agent.json || fail "the agent cannot read agent.json $1"
    [ "$(stat -c '%U:%G %a' /etc/fyrd/agent.json)" = 'root:fyrd 640' ] || fail "agent.json is not private $1"
}

case $1 in
    first_installation)
        if rpm -qp --requires "$package" | grep -F 'group(fyrd)'; then fail "the package requires its own group"; fi
        install_package
        assert_only_the_agent_can_read 'after the installation'
        rpm --restore fyrd
        assert_only_the_agent_can_read 'after rpm --restore'
        ;;
    fixed_ids)
        mkdir -p /etc/sysusers.d
        echo 'u fyrd 456' >/etc/sysusers.d/fyrd.conf
        install_package
        [ "$(id -u fyrd):$(id -g fyrd)" = 456:456 ] || fail "the administrator's IDs are ignored: $(id fyrd)"
        ;;
    *) fail "there is no case '$1'" ;;
esac
