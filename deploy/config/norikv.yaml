# Configuration of a NoriKV node. Run norikv-server --help for a description of every setting, and
# norikv-server --config FILE --print-config for the effective values.

node_id: node0
data_dir: /var/lib/norikv

# This is systemd's private copy of /etc/norikv/cluster.secret, which is generated on the first
# start if it is missing. All nodes of a cluster need the same secret.
cluster:
  secret_file: /run/credentials/norikv.service/cluster.secret

# The gRPC and HTTP addresses. The node also uses the HTTP ports 8180, 8280 and 8380. Every client
# that can reach these addresses has full access until you secure the node. See
# /usr/share/doc/norikv/docs/how-to/secure.md.
rpc_addr: 127.0.0.1:7447
http_addr: 127.0.0.1:8080
