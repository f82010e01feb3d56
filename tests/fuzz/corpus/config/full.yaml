# everything once
node_id: "node-0"
rpc_addr: '127.0.0.1:6000'
http_addr: "[::1]:0"
advertise_rpc_addr: node-0.example:7447
data_dir: /var/lib/nori "kv\ü
bus:
  port: 7000
cluster:
  seed_nodes: [a:1, "[::1]:2"]
  total_shards: 8192
  replication_factor: 1
server: {http_port_step: 0}
telemetry:
  prometheus:
    enabled: false
raft:
  heartbeat_ms: 45
  election_timeout_min_ms: 150
  election_timeout_max_ms: 300
  lease_ms: 135
  segment_bytes: 4 MiB
lsm:
  compression: zstd
  memtable_bytes: 65536
limits.max_key_bytes: 1
log:
