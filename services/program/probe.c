/* Checks whether processes are ready by querying their /readyz route. */

#include "services/program/program.h"

#include <errno.h>
#include <netdb.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/config/config.h"

#define TEXT_BYTES_MAX   1024

/* The timeout for --ready, which allows for a busy machine. */
#define READY_TIMEOUT_MS 1000

static bool wait_for_fd(int fd, short events, int timeout_ms)
{
    struct pollfd poll_fd = {.fd = fd, .events = events};
    return poll(&poll_fd, 1, timeout_ms) == 1;
}

/* Returns a connected socket, or -1 on failure. */
static int connect_to(const struct addrinfo *address, int timeout_ms)
{
    int fd = socket(address->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0) {
        return -1;
    }
    int error = 0;
    socklen_t size = sizeof error;
    if (connect(fd, address->ai_addr, address->ai_addrlen) != 0 &&
        (errno != EINPROGRESS || !wait_for_fd(fd, POLLOUT, timeout_ms) ||
         getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size) != 0 || error != 0)) {
        (void)close(fd);
        return -1;
    }
    return fd;
}

static bool query_readyz(int fd, bool tls, int timeout_ms)
{
    static const char request[] =
        "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    static const char ready[] = "HTTP/1.1 200 ";
    char response[sizeof ready - 1];
    size_t size = 0;
    if (tls) {
        size = nk_tls_probe(fd, timeout_ms, nk_bytes_of_string(request), response, sizeof response);
    } else if (send(fd, request, sizeof request - 1, MSG_NOSIGNAL) != (ssize_t)sizeof request - 1) {
        return false;
    }
    while (!tls && size < sizeof response && wait_for_fd(fd, POLLIN, timeout_ms)) {
        ssize_t got = read(fd, response + size, sizeof response - size);
        if (got <= 0) {
            return false;
        }
        size += (size_t)got;
    }
    return size == sizeof response && memcmp(response, ready, size) == 0;
}

/* A wildcard address is probed through loopback. For a host name, every address is tried, because
 * the process may not listen on all of them. */
bool program_probe_ready(const char *http_address, bool tls, int timeout_ms)
{
    struct nk_config_address address;
    if (nk_config_address_parse(http_address, &address) != NK_OK) {
        return false;
    }
    char port[8];
    (void)snprintf(port, sizeof port, "%u", address.port);
    const char *host = nk_config_host_is_any(address.host) ? NULL : address.host;
    struct addrinfo *found = NULL;
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV};
    if (getaddrinfo(host, port, &hints, &found) != 0) {
        return false;
    }
    int fd = -1;
    for (const struct addrinfo *candidate = found; candidate != NULL && fd < 0;
         candidate = candidate->ai_next) {
        fd = connect_to(candidate, timeout_ms);
    }
    freeaddrinfo(found);
    bool ready = fd >= 0 && query_readyz(fd, tls, timeout_ms);
    if (fd >= 0) {
        (void)close(fd);
    }
    return ready;
}

/* ---- --ready DIR ---- */

static bool role_ready(const struct nk_fs *fs, const char *role)
{
    struct program_run_file file;
    bool ready = program_run_file_read(fs, role, &file) == NK_OK &&
                 program_probe_ready(file.http_addr, file.tls, READY_TIMEOUT_MS);
    if (!ready) {
        (void)fprintf(stderr, "the %s is not ready\n", role);
    }
    return ready;
}

bool program_ready(const char *role, const char *data_dir)
{
    static const char *const node_roles[] = {"gateway", "shardhost", "gossip", "admin"};
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct env_posix_fs *posix = NULL;
    if (env_posix_fs_open_read_only(data_dir, &posix, &reason) != NK_OK) {
        (void)fprintf(stderr, "%s\n", line);
        return false;
    }
    struct nk_fs fs = env_posix_fs(posix);
    bool ready = true;
    if (strcmp(role, "server") != 0) {
        ready = role_ready(&fs, role);
    } else {
        for (size_t i = 0; i < NK_COUNT_OF(node_roles); i++) {
            ready = role_ready(&fs, node_roles[i]) && ready;
        }
    }
    env_posix_fs_close(&posix);
    return ready;
}
