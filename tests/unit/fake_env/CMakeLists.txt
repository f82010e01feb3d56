# A fake environment for the unit tests of roles and their modules.
add_library(unit_fake_env STATIC fake_env.c)
target_link_libraries(unit_fake_env PUBLIC nk_proto sim_env)
