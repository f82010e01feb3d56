/* Address families and host names are tested with real clients in the system tests. */

#include <criterion/criterion.h>

#include <arpa/inet.h>
#include <netinet/in.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/env_posix/env_posix.h"

#include "temp_dir.h"

TestSuite(env_posix_listen, .timeout = 20);

static void expect_bind(const char *address, enum nk_err err, const char *what)
{
    char expected[256] = "";
    struct reason reason;
    struct env_posix_listener listener = {.count = 0};
    cr_expect_eq(env_posix_bind(address, &listener, reason_init(&reason)), err, "%s: %s", address,
                 reason.memory);
    if (err != NK_OK) {
        (void)snprintf(expected, sizeof expected, "%s: %s", address, what);
    }
    cr_expect_str_eq(reason.memory, expected);
    env_posix_unbind(&listener);
}

Test(env_posix_listen, reports_address_in_use)
{
    struct reason reason;
    struct env_posix_listener first;
    cr_assert_eq(env_posix_listen("127.0.0.1:0", &first, reason_init(&reason)), NK_OK);
    cr_expect_eq(first.count, 1);
    cr_expect_neq(strcmp(first.address, "127.0.0.1:0"), 0,
                  "the address must contain the bound port");
    expect_bind(first.address, NK_CONFLICT, "address already in use");
    env_posix_unbind(&first);
    expect_bind(first.address, NK_OK, "");
}

Test(env_posix_listen, reports_invalid_address)
{
    expect_bind("203.0.113.1:0", NK_IO, "Cannot assign requested address");
    expect_bind("nonsense", NK_INVALID,
                "invalid address; expected host:port, with IPv6 hosts in brackets");
}

static int connect_to(int listener)
{
    struct sockaddr_in bound;
    socklen_t size = sizeof bound;
    cr_assert_eq(getsockname(listener, (struct sockaddr *)(void *)&bound, &size), 0);
    int client = socket(AF_INET, SOCK_STREAM, 0);
    cr_assert_eq(connect(client, (const struct sockaddr *)(const void *)&bound, size), 0);
    return client;
}

/* A port must be reusable while connections of a previous process are in TIME_WAIT. */
Test(env_posix_listen, rebinds_port_in_time_wait)
{
    struct reason reason;
    struct env_posix_listener listener;
    cr_assert_eq(env_posix_listen("127.0.0.1:0", &listener, reason_init(&reason)), NK_OK);
    int client = connect_to(listener.fds[0]);
    int served = accept(listener.fds[0], NULL, NULL);
    cr_assert_geq(served, 0);

    /* The side that closes first enters TIME_WAIT. */
    (void)close(served);
    (void)close(client);
    env_posix_unbind(&listener);
    expect_bind(listener.address, NK_OK, "");
}
