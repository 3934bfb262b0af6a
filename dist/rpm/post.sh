# shellcheck shell=sh
# Creates the user and its directories. Only a first installation gets the default RPC settings.
systemd-sysusers fyrd.conf || :
chown root:fyrd /etc/fyrd /etc/fyrd/agent.json && chmod 750 /etc/fyrd
# With setgid, the agent can read the files that root creates with umask 027. An upgrade leaves that bit as it is:
# 'chmod 750' does not clear it on a directory.
if [ "$1" = 1 ]; then
    chmod g+s /etc/fyrd
fi
install -d -o fyrd -g fyrd -m 700 /var/lib/fyrd
if [ "$1" = 1 ] && [ ! -e /etc/fyrd/00-rpc.json ]; then
    install -o root -g fyrd -m 640 /usr/share/fyrd/00-rpc.json /etc/fyrd/00-rpc.json
fi
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
