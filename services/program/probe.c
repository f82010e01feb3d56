/* Whether processes are ready, as they say themselves at /readyz. */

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
#define READY_TIMEOUT_MS 1000 /* of --ready: the machine may be busy */

static bool wait_for(int fd, short events, int timeout_ms)
{
    struct pollfd poll_fd = {.fd = fd, .events = events};
    return poll(&poll_fd, 1, timeout_ms) == 1;
}

/* -1: no process listens there. */
static int connect_to(const struct addrinfo *address, int timeout_ms)
{
    int fd = socket(address->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0) {
        return -1;
    }
    int error = 0;
    socklen_t size = sizeof error;
    if (connect(fd, address->ai_addr, address->ai_addrlen) != 0 &&
        (errno != EINPROGRESS || !wait_for(fd, POLLOUT, timeout_ms) ||
         getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size) != 0 || error != 0)) {
        (void)close(fd);
        return -1;
    }
    return fd;
}

static bool ask(int fd, bool tls, int timeout_ms)
{
    static const char request[] =
        "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    static const char ready[] = "HTTP/1.1 200 ";
    char answer[sizeof ready - 1];
    size_t size = 0;
    if (tls) {
        size = nk_tls_ask(fd, timeout_ms, nk_bytes_of_string(request), answer, sizeof answer);
    } else if (send(fd, request, sizeof request - 1, MSG_NOSIGNAL) != (ssize_t)sizeof request - 1) {
        return false;
    }
    while (!tls && size < sizeof answer && wait_for(fd, POLLIN, timeout_ms)) {
        ssize_t got = read(fd, answer + size, sizeof answer - size);
        if (got <= 0) {
            return false;
        }
        size += (size_t)got;
    }
    return size == sizeof answer && memcmp(answer, ready, size) == 0;
}

/* An address of all hosts is reached at the loopback.  A name may have addresses at which the
 * process does not listen: all are tried. */
bool program_answers_ready(const char *http_address, bool tls, int timeout_ms)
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
    for (const struct addrinfo *place = found; place != NULL && fd < 0; place = place->ai_next) {
        fd = connect_to(place, timeout_ms);
    }
    freeaddrinfo(found);
    bool ready = fd >= 0 && ask(fd, tls, timeout_ms);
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
                 program_answers_ready(file.http_addr, file.tls, READY_TIMEOUT_MS);
    if (!ready) {
        (void)fprintf(stderr, "the %s is not ready\n", role);
    }
    return ready;
}

bool program_ready(const char *role, const char *data_dir)
{
    static const char *const of_node[] = {"gateway", "shardhost", "gossip", "admin"};
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct env_posix_fs *posix = NULL;
    if (env_posix_fs_open_to_read(data_dir, &posix, &reason) != NK_OK) {
        (void)fprintf(stderr, "%s\n", line);
        return false;
    }
    struct nk_fs fs = env_posix_fs(posix);
    bool ready = true;
    if (strcmp(role, "server") != 0) {
        ready = role_ready(&fs, role);
    } else {
        for (size_t i = 0; i < NK_COUNT_OF(of_node); i++) {
            ready = role_ready(&fs, of_node[i]) && ready;
        }
    }
    env_posix_fs_close(&posix);
    return ready;
}
