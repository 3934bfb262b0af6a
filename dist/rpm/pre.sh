# shellcheck shell=sh
# Creates the group of agent.json before that file is unpacked. With --replace, the IDs in an administrator's
# /etc/sysusers.d/fyrd.conf take precedence.
if ! getent group fyrd >/dev/null; then
    echo 'g fyrd -' | systemd-sysusers --replace=/usr/lib/sysusers.d/fyrd.conf - || :
fi
