add_subdirectory(shardhost)
add_subdirectory(gateway)
add_subdirectory(gossip)
add_subdirectory(admin)
add_subdirectory(ctl)

add_subdirectory(program)

# Defines the program that runs one role, from services/<role>/main.c.
function(nk_role_program role)
  nk_program(norikv-${role} SOURCES ${role}/main.c DEPS program ${role} ${ARGN})
  set_target_properties(norikv-${role} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}/${role})
  install(TARGETS norikv-${role})
endfunction()
nk_role_program(gateway gateway_grpc gateway_http node_metrics nk_base)
nk_role_program(shardhost)
nk_role_program(gossip)
nk_role_program(admin admin_target nk_secret)

add_subdirectory(server)

# The server programs and norikvctl. deploy/quickstart builds this target because it does not need
# the test dependencies.
add_custom_target(node
  DEPENDS norikv-gateway norikv-shardhost norikv-gossip norikv-admin norikv-server norikvctl)

# Link the main commands into build/<preset>/bin, which users can add to PATH.
file(MAKE_DIRECTORY ${PROJECT_BINARY_DIR}/bin)
file(CREATE_LINK ../services/server/norikv-server ${PROJECT_BINARY_DIR}/bin/norikv-server SYMBOLIC)
file(CREATE_LINK ../services/ctl/norikvctl ${PROJECT_BINARY_DIR}/bin/norikvctl SYMBOLIC)
