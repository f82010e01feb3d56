#include "tests/hostile/tls_socket.h"

#include <errno.h>
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/units.h"

bool tls_network_init(struct tls_network *network, const char *ca_file)
{
    network->epoll_fd = epoll_create1(0);
    network->context = SSL_CTX_new(TLS_client_method());
    NK_ASSERT(network->epoll_fd >= 0 && network->context != nullptr);
    SSL_CTX_set_verify(network->context, SSL_VERIFY_PEER, nullptr);
    SSL_CTX_set_mode(network->context,
                     SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
    return SSL_CTX_load_verify_file(network->context, ca_file) == 1;
}

void tls_network_wait(struct tls_network *network, int timeout_ms)
{
    static struct epoll_event events[4096];
    int count = epoll_wait(network->epoll_fd, events, NK_COUNT_OF(events), timeout_ms);
    for (int i = 0; i < count; i++) {
        struct tls_socket *ready = events[i].data.ptr;
        ready->is_readable |= (events[i].events & ~(uint32_t)EPOLLOUT) != 0;
        ready->is_writable |= (events[i].events & ~(uint32_t)EPOLLIN) != 0;
    }
}

void tls_socket_open(struct tls_socket *tls, struct tls_network *network,
                     const struct sockaddr_in *address, bool is_http2)
{
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    if (fd < 0) {
        return;
    }
    /* Without lingering, a closed connection occupies no port, and sends nothing more. */
    struct linger linger = {.l_onoff = 1};
    struct epoll_event event = {.events = EPOLLIN | EPOLLOUT | EPOLLET, .data.ptr = tls};
    if (setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)) != 0 ||
        setsockopt(fd, SOL_SOCKET, SO_LINGER, &linger, sizeof linger) != 0 ||
        (connect(fd, (const struct sockaddr *)address, sizeof *address) != 0 &&
         errno != EINPROGRESS) ||
        epoll_ctl(network->epoll_fd, EPOLL_CTL_ADD, fd, &event) != 0) {
        (void)close(fd);
        return;
    }
    *tls = (struct tls_socket){.ssl = SSL_new(network->context)};
    NK_ASSERT(tls->ssl != nullptr);
    (void)SSL_set_fd(tls->ssl, fd);
    SSL_set_connect_state(tls->ssl);
    if (is_http2) {
        (void)SSL_set_alpn_protos(tls->ssl, (const uint8_t *)"\2h2", 3);
    }
}

void tls_socket_close(struct tls_socket *tls)
{
    if (tls->ssl != nullptr) {
        (void)close(SSL_get_fd(tls->ssl));
        SSL_free(tls->ssl);
        nk_buf_deinit(&tls->output);
        *tls = (struct tls_socket){};
    }
}

static void handle_failure(struct tls_socket *tls, int result)
{
    int error = SSL_get_error(tls->ssl, result);
    if (error == SSL_ERROR_WANT_READ) {
        tls->is_readable = false;
    } else if (error == SSL_ERROR_WANT_WRITE) {
        tls->is_writable = false;
    } else {
        ERR_clear_error();
        tls_socket_close(tls);
    }
}

bool tls_socket_is_established(const struct tls_socket *tls)
{
    return SSL_is_init_finished(tls->ssl);
}

static bool finish_handshake(struct tls_socket *tls)
{
    if (tls->ssl == nullptr || SSL_is_init_finished(tls->ssl)) {
        return tls->ssl != nullptr;
    }
    if (!(SSL_want_read(tls->ssl) ? tls->is_readable : tls->is_writable)) {
        return false;
    }
    int result = SSL_do_handshake(tls->ssl);
    if (result != 1) {
        handle_failure(tls, result);
    }
    return result == 1;
}

bool tls_socket_flush(struct tls_socket *tls)
{
    if (!finish_handshake(tls)) {
        return false;
    }
    while (tls->sent_bytes < tls->output.size) {
        size_t size;
        if (!tls->is_writable) {
            return false;
        }
        if (SSL_write_ex(tls->ssl, tls->output.data + tls->sent_bytes,
                         tls->output.size - tls->sent_bytes, &size) != 1) {
            handle_failure(tls, 0);
            return false;
        }
        tls->sent_bytes += size;
    }
    tls->sent_bytes = 0;
    nk_buf_clear(&tls->output);
    return true;
}

size_t tls_socket_read(struct tls_socket *tls, uint8_t *out, size_t size)
{
    size_t received = 0;
    if (tls->is_readable && finish_handshake(tls) &&
        SSL_read_ex(tls->ssl, out, size, &received) != 1) {
        handle_failure(tls, 0);
    }
    return received;
}
