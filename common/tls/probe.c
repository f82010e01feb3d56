/* The client uses memory BIOs, because a socket BIO could raise SIGPIPE. */

#include "files.h"

#include <openssl/err.h>
#include <poll.h>
#include <sys/socket.h>

#include "common/base/assert.h"

/* Sends the output of the session, and waits for more input if the call that returned `result`
 * needs it. Returns whether to repeat the call. The output is too small to block the socket. */
static bool exchange_records(SSL *session, int result, int fd, int timeout_ms)
{
    bool needs_input = SSL_get_error(session, result) == SSL_ERROR_WANT_READ;
    char data[4096];
    for (int size; (size = BIO_read(SSL_get_wbio(session), data, sizeof data)) > 0;) {
        (void)send(fd, data, (size_t)size, MSG_NOSIGNAL);
    }
    struct pollfd wanted = {.fd = fd, .events = POLLIN};
    ssize_t size =
        needs_input && poll(&wanted, 1, timeout_ms) == 1 ? recv(fd, data, sizeof data, 0) : 0;
    return size > 0 && BIO_write(SSL_get_rbio(session), data, (int)size) == size;
}

size_t nk_tls_probe(int fd, int timeout_ms, struct nk_bytes request, char *out_response,
                    size_t capacity)
{
    SSL_CTX *context = SSL_CTX_new(TLS_client_method());
    SSL *session = context != NULL ? SSL_new(context) : NULL;
    NK_ASSERT(session != NULL);
    SSL_set_bio(session, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()));
    SSL_set_connect_state(session);
    int result;
    do {
        result = SSL_write(session, request.data, (int)request.size);
    } while (exchange_records(session, result, fd, timeout_ms));
    if (result > 0) {
        do {
            result = SSL_read(session, out_response, (int)capacity);
        } while (exchange_records(session, result, fd, timeout_ms));
    }
    SSL_free(session);
    SSL_CTX_free(context);
    ERR_clear_error();
    return result > 0 ? (size_t)result : 0;
}
