/* Binds listening sockets. Addresses have the same meaning for every port:
 *
 *   - 0.0.0.0 and [::] both mean all IPv4 and IPv6 interfaces, or only the IPv4 interfaces if IPv6
 *     is disabled.
 *   - An IP address means only that address.
 *   - A host name means every local IPv4 and IPv6 address that the name resolves to. */

#include "env_posix.h"

#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/config/config.h"

static enum nk_err bind_all(const char *address, int type, struct env_posix_listener *out_listener,
                            struct nk_text *reason);
static int bind_wildcard(struct env_posix_listener *listener, int type, uint16_t port);
static enum nk_err bind_name(struct env_posix_listener *listener,
                             const struct nk_config_address *address, int type,
                             struct nk_text *reason, int *out_error);
static int bind_one(struct env_posix_listener *listener, int type, const struct sockaddr *candidate,
                    socklen_t size);
static void set_port(struct sockaddr *candidate, uint16_t port);
static uint16_t port_of(int fd);
static int resolve_host(const char *host, struct addrinfo **out_candidates);

enum nk_err env_posix_bind(const char *address, struct env_posix_listener *out_listener,
                           struct nk_text *reason)
{
    return bind_all(address, SOCK_STREAM, out_listener, reason);
}

enum nk_err env_posix_bind_udp(const char *address, struct env_posix_listener *out_listener,
                               struct nk_text *reason)
{
    return bind_all(address, SOCK_DGRAM, out_listener, reason);
}

static enum nk_err bind_all(const char *address, int type, struct env_posix_listener *out_listener,
                            struct nk_text *reason)
{
    struct env_posix_listener listener = {.count = 0};
    struct nk_config_address parsed;
    int error = 0;
    enum nk_err err = nk_config_address_parse(address, &parsed);
    if (err != NK_OK) {
        nk_text_printf(reason,
                       "%s: invalid address; expected host:port, with IPv6 hosts in brackets",
                       address);
        return err;
    }
    if (nk_config_host_is_any(parsed.host)) {
        error = bind_wildcard(&listener, type, parsed.port);
    } else {
        err = bind_name(&listener, &parsed, type, reason, &error);
    }
    if (error != 0) {
        nk_text_printf(reason, "%s: %s", address,
                       error == EADDRINUSE ? "address already in use" : strerror(error));
        err = error == EADDRINUSE ? NK_CONFLICT : NK_IO;
    }
    if (err != NK_OK) {
        env_posix_unbind(&listener);
        return err;
    }
    int size = snprintf(listener.address, sizeof listener.address,
                        parsed.ipv6 ? "[%s]:%u" : "%s:%u", parsed.host, port_of(listener.fds[0]));
    NK_ASSERT(size > 0);
    NK_ASSERT((size_t)size < sizeof listener.address);
    *out_listener = listener;
    return NK_OK;
}

enum nk_err env_posix_listen(const char *address, struct env_posix_listener *out_listener,
                             struct nk_text *reason)
{
    enum nk_err err = env_posix_bind(address, out_listener, reason);
    for (size_t i = 0; err == NK_OK && i < out_listener->count; i++) {
        if (listen(out_listener->fds[i], SOMAXCONN) != 0) {
            int error = errno;
            nk_text_printf(reason, "%s: %s", address, strerror(error));
            err = error == EADDRINUSE ? NK_CONFLICT : NK_IO;
            env_posix_unbind(out_listener);
        }
    }
    return err;
}

void env_posix_unbind(struct env_posix_listener *listener)
{
    for (size_t i = 0; i < listener->count; i++) {
        (void)close(listener->fds[i]);
    }
    listener->count = 0;
}

/* ---- Hosts ---- */

enum nk_err env_posix_hosts(const char *address, struct env_posix_hosts *out_hosts,
                            struct nk_text *reason)
{
    struct nk_config_address parsed;
    struct env_posix_listener listener;
    *out_hosts = (struct env_posix_hosts){.count = 0};
    if (nk_config_address_parse(address, &parsed) == NK_OK && nk_config_host_is_any(parsed.host)) {
        out_hosts->count = 1;
        (void)snprintf(out_hosts->names[0], sizeof out_hosts->names[0], "*");
        return NK_OK;
    }
    char any_port[sizeof parsed.host + 8];
    (void)snprintf(any_port, sizeof any_port, parsed.ipv6 ? "[%s]:0" : "%s:0", parsed.host);
    enum nk_err err = env_posix_bind(any_port, &listener, reason);
    if (err != NK_OK) {
        return err;
    }
    for (size_t i = 0; i < listener.count; i++) {
        struct sockaddr_storage bound = {0};
        socklen_t size = sizeof bound;
        char host[INET6_ADDRSTRLEN];
        int failed = getsockname(listener.fds[i], (struct sockaddr *)&bound, &size);
        NK_ASSERT(failed == 0);
        failed = getnameinfo((struct sockaddr *)&bound, size, host, sizeof host, NULL, 0,
                             NI_NUMERICHOST);
        NK_ASSERT(failed == 0);
        (void)snprintf(out_hosts->names[i], sizeof out_hosts->names[i],
                       bound.ss_family == AF_INET6 ? "[%s]" : "%s", host);
    }
    out_hosts->count = listener.count;
    env_posix_unbind(&listener);
    return NK_OK;
}

bool env_posix_hosts_are_loopback(const struct env_posix_hosts *hosts)
{
    for (size_t i = 0; i < hosts->count; i++) {
        if (strncmp(hosts->names[i], "127.", 4) != 0 && strcmp(hosts->names[i], "[::1]") != 0) {
            return false;
        }
    }
    return true;
}

/* ---- Binding ---- */

/* Binds the wildcard address with a dual-stack IPv6 socket, falling back to IPv4 if IPv6 is
 * unavailable. Returns 0 or an errno value. */
static int bind_wildcard(struct env_posix_listener *listener, int type, uint16_t port)
{
    const struct sockaddr_in6 ipv6 = {.sin6_family = AF_INET6, .sin6_port = htons(port)};
    const struct sockaddr_in ipv4 = {.sin_family = AF_INET, .sin_port = htons(port)};
    int error = bind_one(listener, type, (const struct sockaddr *)(const void *)&ipv6, sizeof ipv6);
    return error == EAFNOSUPPORT || error == EADDRNOTAVAIL
               ? bind_one(listener, type, (const struct sockaddr *)(const void *)&ipv4, sizeof ipv4)
               : error;
}

/* Binds every address of a host name. Addresses that are unavailable on this machine, such as ::1
 * when IPv6 is disabled, are skipped as long as one address can be bound. If the port is 0, all
 * sockets use the port assigned to the first one. */
static enum nk_err bind_name(struct env_posix_listener *listener,
                             const struct nk_config_address *address, int type,
                             struct nk_text *reason, int *out_error)
{
    struct addrinfo *candidates = NULL;
    int resolve_error = resolve_host(address->host, &candidates);
    if (resolve_error != 0) {
        nk_text_printf(reason, "%s: %s", address->host, gai_strerror(resolve_error));
        return NK_INVALID;
    }
    uint16_t port = address->port;
    int missing = 0;
    *out_error = 0;
    for (struct addrinfo *candidate = candidates;
         candidate != NULL && *out_error == 0 && listener->count < ENV_POSIX_LISTEN_MAX;
         candidate = candidate->ai_next) {
        set_port(candidate->ai_addr, port);
        int error = bind_one(listener, type, candidate->ai_addr, candidate->ai_addrlen);
        if (error == EAFNOSUPPORT || error == EADDRNOTAVAIL) {
            missing = error;
        } else {
            *out_error = error;
        }
        if (port == 0 && listener->count > 0) {
            port = port_of(listener->fds[0]);
        }
    }
    freeaddrinfo(candidates);
    if (*out_error == 0 && listener->count == 0) {
        *out_error = missing;
    }
    return NK_OK;
}

/* Binds one socket and returns 0 or an errno value. SO_REUSEADDR lets a restarted process bind a
 * TCP port that still has connections in TIME_WAIT. It is not set for UDP, and SO_REUSEPORT is
 * never set, because they would let two processes share the port. */
static int bind_one(struct env_posix_listener *listener, int type, const struct sockaddr *candidate,
                    socklen_t size)
{
    int fd = socket(candidate->sa_family, type | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (fd < 0) {
        return errno;
    }
    int reuse = type == SOCK_STREAM;
    int no = 0;
    bool dual =
        candidate->sa_family == AF_INET6 &&
        IN6_IS_ADDR_UNSPECIFIED(&((const struct sockaddr_in6 *)(const void *)candidate)->sin6_addr);
    if (setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &reuse, sizeof reuse) != 0 ||
        (dual && setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &no, sizeof no) != 0) ||
        bind(fd, candidate, size) != 0) {
        int error = errno;
        (void)close(fd);
        return error;
    }
    listener->fds[listener->count++] = fd;
    return 0;
}

/* ---- Addresses ---- */

static int resolve_host(const char *host, struct addrinfo **out_candidates)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_PASSIVE};
    return getaddrinfo(host, NULL, &hints, out_candidates);
}

static void set_port(struct sockaddr *candidate, uint16_t port)
{
    if (candidate->sa_family == AF_INET6) {
        ((struct sockaddr_in6 *)(void *)candidate)->sin6_port = htons(port);
    } else {
        ((struct sockaddr_in *)(void *)candidate)->sin_port = htons(port);
    }
}

static uint16_t port_of(int fd)
{
    struct sockaddr_storage bound;
    memset(&bound, 0, sizeof bound);
    socklen_t size = sizeof bound;
    int failed = getsockname(fd, (struct sockaddr *)&bound, &size);
    NK_ASSERT(failed == 0);
    return ntohs(bound.ss_family == AF_INET6
                     ? ((const struct sockaddr_in6 *)(const void *)&bound)->sin6_port
                     : ((const struct sockaddr_in *)(const void *)&bound)->sin_port);
}
