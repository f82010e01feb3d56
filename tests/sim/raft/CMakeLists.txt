# Unit tests and script tests also use these libraries. sim_network runs the liveness protocol on a
# simulated network, and sim_consensus adds Raft groups.
add_library(sim_network STATIC network.c)
target_link_libraries(sim_network PUBLIC liveness nk_base)
add_library(sim_consensus STATIC cluster.c disk.c invariants.c)
target_link_libraries(sim_consensus PUBLIC raft sim_network)
