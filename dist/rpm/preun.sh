# shellcheck shell=sh
# Stops the service when the package is removed, but not when it is upgraded.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl disable --now fyrd || :; fi
