/* Tests the readiness probe against a fake server in a child process. */

#include <criterion/criterion.h>

#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/base/units.h"
#include "services/program/program.h"
#include "tests/unit/skip.h"

#define TIMEOUT_MS 200

TestSuite(program_probe, .timeout = 20);

static int listen_on_free_port(char *out_address, size_t size)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t address_size = sizeof address;
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    cr_assert_geq(fd, 0);
    int yes = 1;
    cr_assert_eq(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes), 0);
    cr_assert_eq(bind(fd, (const struct sockaddr *)(const void *)&address, address_size), 0);
    cr_assert_eq(listen(fd, 4), 0);
    cr_assert_eq(getsockname(fd, (struct sockaddr *)(void *)&address, &address_size), 0);
    (void)snprintf(out_address, size, "127.0.0.1:%u", ntohs(address.sin_port));
    return fd;
}

/* Reads one request, writes the response in separate chunks and exits. */
static void respond_once(int listener, const char *const *chunks)
{
    int fd = accept(listener, NULL, NULL);
    char request[1024];
    ssize_t size = fd >= 0 ? read(fd, request, sizeof request) : -1;
    static const char expected[] = "GET /readyz HTTP/1.1\r\n";
    bool ok =
        size > (ssize_t)sizeof expected && memcmp(request, expected, sizeof expected - 1) == 0;
    for (size_t i = 0; ok && chunks[i] != NULL; i++) {
        ok = write(fd, chunks[i], strlen(chunks[i])) == (ssize_t)strlen(chunks[i]);
    }
    _exit(ok ? 0 : 1);
}

/* Forks a child that responds once. The child is killed if the test exits early. */
static pid_t respond_in_child(int listener, const char *const *chunks)
{
    pid_t child = fork();
    cr_assert_geq(child, 0);
    if (child == 0) {
        (void)prctl(PR_SET_PDEATHSIG, SIGKILL);
        respond_once(listener, chunks);
    }
    return child;
}

/* A machine without /etc/hosts, such as a bare chroot, may be unable to resolve localhost. */
static bool can_resolve_localhost(void)
{
    struct addrinfo *found = NULL;
    bool resolved = getaddrinfo("localhost", NULL, NULL, &found) == 0;
    if (resolved) {
        freeaddrinfo(found);
    }
    return resolved;
}

Test(program_probe, ready_only_on_status_200)
{
    static const struct {
        const char *chunks[4];
        bool ready;
    } cases[] = {
        {{"HTTP/1.1 200 OK\r\n\r\nok\n"}, true},
        {{"HTTP", "/1.1 2", "00 OK\r\n\r\n"}, true},
        {{"HTTP/1.1 503 Service Unavailable\r\n\r\n"}, false},
        {{"HTTP/1.1 2000 \r\n\r\n"}, false},
        /* The connection is closed in the middle of the status line. */
        {{"HTTP/1.1 200"}, false},
        {{NULL}, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char address[32];
        int listener = listen_on_free_port(address, sizeof address);
        pid_t child = respond_in_child(listener, cases[i].chunks);
        cr_expect_eq(program_probe_ready(address, false, TIMEOUT_MS), cases[i].ready, "case %zu",
                     i);
        int status = -1;
        cr_assert_eq(waitpid(child, &status, 0), child);
        cr_expect_eq(status, 0, "case %zu: unexpected request", i);
        (void)close(listener);
    }
}

Test(program_probe, unresponsive_server_is_not_ready)
{
    char address[32];
    int listener = listen_on_free_port(address, sizeof address);
    cr_expect_not(program_probe_ready(address, false, TIMEOUT_MS), "the server does not respond");
    (void)close(listener);
    cr_expect_not(program_probe_ready(address, false, TIMEOUT_MS), "the port is closed");
    cr_expect_not(program_probe_ready("nonsense", false, TIMEOUT_MS), "no address");
    cr_expect_not(program_probe_ready("no-such-host.invalid:80", false, TIMEOUT_MS),
                  "no such host");
}

Test(program_probe, tries_all_addresses_of_a_name)
{
    if (!can_resolve_localhost()) {
        skip_test("localhost cannot be resolved");
    }
    char address[32];
    char named[32];
    int listener = listen_on_free_port(address, sizeof address);
    (void)snprintf(named, sizeof named, "localhost%s", strchr(address, ':'));
    static const char *const chunks[] = {"HTTP/1.1 200 OK\r\n\r\n", NULL};
    pid_t child = respond_in_child(listener, chunks);
    cr_expect(program_probe_ready(named, false, TIMEOUT_MS));
    cr_assert_eq(waitpid(child, NULL, 0), child);
    (void)close(listener);
}
