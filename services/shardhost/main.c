/* The entry point of norikv-shardhost, which runs the shardhost role on ZeroMQ, LMDB and the local
 * file system. */
#include "services/program/program.h"
#include "services/shardhost/shardhost.h"

int main(int argc, char **argv)
{
    static const struct program program = {
        .name = "norikv-shardhost",
        .role = &shardhost_gated_role_ops,
        .has_bus = true,
        .bus_port_offset = 1,
        .meta_is_replaceable = shardhost_is_replaceable,
        .salvage = shardhost_salvage,
        .scales_workers = true,
    };
    return program_main(&program, argc, argv);
}
