# Runs a single node:
#   docker compose -f deploy/compose/one-node.yaml up --detach --wait
# Ports are published only on 127.0.0.1, because published ports bypass the host's firewall.
name: norikv

services:
  # Creates the secret, the certificates and the token on the first start, and then exits.
  secrets:
    image: norikv-secrets
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: secrets}
    command: [make-secrets, /etc/norikv/secrets, norikv, localhost, 127.0.0.1]
    volumes: ["secrets:/etc/norikv/secrets"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  norikv:
    image: norikv-server
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile, target: server}
    environment:
      NORIKV_NODE_ID: node0
    ports: ["127.0.0.1:7447:7447", "127.0.0.1:8080:8080"]
    volumes: ["data:/var/lib/norikv", "secrets:/etc/norikv/secrets:ro"]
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
