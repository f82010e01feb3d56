nk_unit_test(liveness SOURCES mesh.c mesh_test.c solo.c stream_test.c support_test.c DEPS sim_network)
