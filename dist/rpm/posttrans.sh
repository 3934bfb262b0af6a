# shellcheck shell=sh
# Runs at the end of the transaction, when the files of an old version are gone.
[ ! -d /run/systemd/system ] || /usr/share/fyrd/after-upgrade systemctl
