# shellcheck shell=sh
# Makes systemd forget the removed units.
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
