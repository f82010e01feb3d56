# An override for three-nodes.yaml, for clients in containers on the same network. The cluster
# advertises the names of the gateway containers instead of the ports published on the host.
services:
  gateway0: {environment: {NORIKV_ADVERTISE_RPC_ADDR: "gateway0:7447"}}
  gateway1: {environment: {NORIKV_ADVERTISE_RPC_ADDR: "gateway1:7447"}}
  gateway2: {environment: {NORIKV_ADVERTISE_RPC_ADDR: "gateway2:7447"}}
