# Also for unit tests and scripts: stores that run liveness/ on a simulated network, and whole Raft
# groups on them.
add_library(sim_network STATIC network.c)
target_link_libraries(sim_network PUBLIC liveness nk_base)
add_library(sim_consensus STATIC cluster.c disk.c invariants.c)
target_link_libraries(sim_consensus PUBLIC raft sim_network)
