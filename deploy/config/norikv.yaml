# Settings of a NoriKV node.  All keys, with what they do: norikv-server --help.
# What holds after a start, and where it comes from: norikv-server --config FILE --print-config.

node_id: node0
data_dir: /var/lib/norikv

# systemd's copy of /etc/norikv/cluster.secret, which is made at the first start.  All nodes of a
# cluster need the same.
cluster:
  secret_file: /run/credentials/norikv.service/cluster.secret

# Callers that reach these ports may read and write everything, until you follow
# /usr/share/doc/norikv/security.md.
rpc_addr: 127.0.0.1:7447 # gRPC
http_addr: 127.0.0.1:8080 # HTTP; the node also uses 8180, 8280 and 8380
