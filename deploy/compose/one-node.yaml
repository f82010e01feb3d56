# Runs a single node:
#   docker compose -f deploy/compose/one-node.yaml up --detach --wait
# Ports are published only on 127.0.0.1, because published ports bypass the host's firewall.
name: norikv

services:
  # Creates the secrets on the first start, copies them to the other containers' volumes, and exits.
  # Only this container mounts the volume "secrets", which holds the private key of the CA.
  secrets:
    image: norikv-secrets
    pull_policy: never
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: secrets}
    command: [distribute-secrets, norikv, localhost, 127.0.0.1]
    volumes:
      - secrets:/etc/norikv/secrets
      - gateway-secrets:/etc/norikv/volumes/gateway
      - backend-secrets:/etc/norikv/volumes/backend
      - prometheus-secrets:/etc/norikv/volumes/prometheus
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  norikv:
    image: norikv-server
    pull_policy: never
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: server}
    environment:
      NORIKV_NODE_ID: node0
    # To limit the memory, add a line such as "mem_limit: 512m". The node fits its caches into it.
    ports: ["127.0.0.1:7447:7447", "127.0.0.1:8080:8080"]
    volumes: ["data:/var/lib/norikv", "gateway-secrets:/etc/norikv/secrets:ro"]
    env_file: ["${CLIENTS:-secure}.env"]
    depends_on: {secrets: {condition: service_completed_successfully}}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  data:
  secrets:
  gateway-secrets:
  backend-secrets:
  prometheus-secrets:
