/* The entry point of norikv-gossip, which runs the gossip role as a standalone process. */
#include "services/gossip/gossip.h"
#include "services/program/program.h"

static struct nk_http_handler http_handler(void *, void *role)
{
    return gossip_http_handler(role);
}

int main(int argc, char **argv)
{
    static const struct program program = {
        .name = "norikv-gossip",
        .role = &gossip_role_ops,
        .has_bus = true,
        .publishes = true,
        .receives_datagrams = true,
        .http_handler = http_handler,
    };
    return program_main(&program, argc, argv);
}
