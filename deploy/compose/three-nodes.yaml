# Runs a three-node cluster on one machine, with one container for each role:
#   docker compose -f deploy/compose/three-nodes.yaml up --detach --wait
# The cluster advertises the ports published on 127.0.0.1. If clients run in containers on the same
# network, add inside.yaml:
#   docker compose -f deploy/compose/three-nodes.yaml -f deploy/compose/inside.yaml up --detach --wait

name: norikv-three

x-settings: &settings
  NORIKV_SEED_NODES: gossip0:7447,gossip1:7447,gossip2:7447
  # The containers share one machine, so each process must not assume that it has all of the memory.
  # Remove this line if you set mem_limit, which the processes detect.
  NORIKV_MEMORY_LIMIT_BYTES: 768MiB

x-process: &process
  # The first service of each role builds the image, and the other two must not try to pull it.
  pull_policy: never
  env_file: [backend.env]
  depends_on: {secrets: {condition: service_completed_successfully}}
  volumes: ["backend-secrets:/etc/norikv/secrets:ro"]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  restart: unless-stopped

x-gateway: &gateway
  <<: *process
  image: norikv-gateway
  env_file: ["${CLIENTS:-secure}.env"]
  volumes: ["gateway-secrets:/etc/norikv/secrets:ro"]

x-shardhost: &shardhost
  <<: *process
  image: norikv-shardhost

x-gossip: &gossip
  <<: *process
  image: norikv-gossip

x-admin: &admin
  <<: *process
  image: norikv-admin
  # Any admin process may become the active one, so all of them share the backup volume.
  volumes: ["backups:/var/lib/norikv-backups", "backend-secrets:/etc/norikv/secrets:ro"]

services:
  # Creates the secrets on the first start, copies them to the other containers' volumes, and exits.
  # Only this container mounts the volume "secrets", which holds the private key of the CA.
  secrets:
    image: norikv-secrets
    pull_policy: never
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: secrets}
    command: [distribute-secrets, norikv, gateway0, gateway1, gateway2, localhost, 127.0.0.1]
    volumes:
      - secrets:/etc/norikv/secrets
      - gateway-secrets:/etc/norikv/volumes/gateway
      - backend-secrets:/etc/norikv/volumes/backend
      - prometheus-secrets:/etc/norikv/volumes/prometheus
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  gateway0:
    <<: *gateway
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: gateway}
    environment:
      <<: *settings
      NORIKV_NODE_ID: node0
      NORIKV_ADVERTISE_HOST: gateway0
      NORIKV_ADVERTISE_RPC_ADDR: 127.0.0.1:7447
    ports: ["127.0.0.1:7447:7447", "127.0.0.1:8080:8080"]

  gateway1:
    <<: *gateway
    environment:
      <<: *settings
      NORIKV_NODE_ID: node1
      NORIKV_ADVERTISE_HOST: gateway1
      NORIKV_ADVERTISE_RPC_ADDR: 127.0.0.1:7448
    ports: ["127.0.0.1:7448:7447", "127.0.0.1:8081:8080"]

  gateway2:
    <<: *gateway
    environment:
      <<: *settings
      NORIKV_NODE_ID: node2
      NORIKV_ADVERTISE_HOST: gateway2
      NORIKV_ADVERTISE_RPC_ADDR: 127.0.0.1:7449
    ports: ["127.0.0.1:7449:7447", "127.0.0.1:8082:8080"]

  shardhost0:
    <<: *shardhost
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: shardhost}
    environment:
      <<: *settings
      NORIKV_NODE_ID: node0
      NORIKV_ADVERTISE_HOST: shardhost0
    volumes: ["data0:/var/lib/norikv", "backend-secrets:/etc/norikv/secrets:ro"]

  shardhost1:
    <<: *shardhost
    environment:
      <<: *settings
      NORIKV_NODE_ID: node1
      NORIKV_ADVERTISE_HOST: shardhost1
    volumes: ["data1:/var/lib/norikv", "backend-secrets:/etc/norikv/secrets:ro"]

  shardhost2:
    <<: *shardhost
    environment:
      <<: *settings
      NORIKV_NODE_ID: node2
      NORIKV_ADVERTISE_HOST: shardhost2
    volumes: ["data2:/var/lib/norikv", "backend-secrets:/etc/norikv/secrets:ro"]

  gossip0:
    <<: *gossip
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: gossip}
    environment:
      <<: *settings
      NORIKV_NODE_ID: node0
      NORIKV_ADVERTISE_HOST: gossip0

  gossip1:
    <<: *gossip
    environment:
      <<: *settings
      NORIKV_NODE_ID: node1
      NORIKV_ADVERTISE_HOST: gossip1

  gossip2:
    <<: *gossip
    environment:
      <<: *settings
      NORIKV_NODE_ID: node2
      NORIKV_ADVERTISE_HOST: gossip2

  admin0:
    <<: *admin
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: admin}
    environment:
      <<: *settings
      NORIKV_NODE_ID: node0
      NORIKV_ADVERTISE_HOST: admin0
      NORIKV_BACKUP_TARGET: /var/lib/norikv-backups

  admin1:
    <<: *admin
    environment:
      <<: *settings
      NORIKV_NODE_ID: node1
      NORIKV_ADVERTISE_HOST: admin1
      NORIKV_BACKUP_TARGET: /var/lib/norikv-backups

  admin2:
    <<: *admin
    environment:
      <<: *settings
      NORIKV_NODE_ID: node2
      NORIKV_ADVERTISE_HOST: admin2
      NORIKV_BACKUP_TARGET: /var/lib/norikv-backups

volumes:
  backups:
  data0:
  data1:
  data2:
  secrets:
  gateway-secrets:
  backend-secrets:
  prometheus-secrets:
