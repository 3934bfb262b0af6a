# Three agents on one machine, for a try:
#
#     (umask 077 && echo "FYRD_ENCRYPT_KEY=$(fyrd keygen)" >dist/.env)
#     docker compose -f dist/compose.yaml up --detach
#     docker compose -f dist/compose.yaml exec --index 1 fyrd fyrd members
#
# Restarted containers keep a rotated key. New ones need it in dist/.env; `fyrd keys export` shows it.
#
# Replicas cannot have fixed hostnames, so a recreated one is a new member, which misses events despite its volume. For
# lasting use, define one service for each agent, with its own `hostname` and volume.
services:
  fyrd:
    build:
      context: ..
      dockerfile: dist/Containerfile
    image: localhost/fyrd:0.3.0
    environment:
      FYRD_ENCRYPT_KEY: ${FYRD_ENCRYPT_KEY:?dist/.env has none}
      # The name of the service has the addresses of all its containers.
      FYRD_RETRY_JOIN: fyrd
      FYRD_RETRY_INTERVAL: 5s
    deploy:
      replicas: 3
    healthcheck:
      # podman-compose takes no list here.
      test: fyrd info
      interval: 10s
    stop_grace_period: 30s
