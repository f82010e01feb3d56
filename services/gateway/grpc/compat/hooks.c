/* Interposes the I/O functions that gRPC calls, because gRPC exposes neither its connections nor
 * their traffic (see also accept.c). Each hook calls the real function and passes the bytes to
 * connections.h. Plaintext connections use recvmsg() and sendmsg(), and TLS connections use
 * SSL_read() and SSL_write(). The recvmsg() hook also delays the reads of throttled connections.
 *
 * gRPC does not pass descriptors to OpenSSL, so a TLS session is matched to its connection by the
 * ClientHello random that recvmsg() recorded. Reads fail on a session without a matching
 * connection. */

#include <dlfcn.h>
#include <errno.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/base/assert.h"

#include "services/gateway/grpc/compat/connections.h"

#define SECONDS_PER_DAY ((int64_t)(24 * 60 * 60))

static pthread_once_t once = PTHREAD_ONCE_INIT;
static struct {
    int (*do_handshake)(SSL *ssl);
    int (*read)(SSL *ssl, void *data, int capacity);
    int (*write)(SSL *ssl, const void *data, int size);

    /* The ex_data slots that hold the fields of a session's connection_id. They hold values instead
     * of a pointer, because a session can still exist when the process exits. */
    int fd_index;
    int number_index;
} openssl;

/* ---- System calls ---- */

/* Calls the real recvmsg() within the limit that the read scheduler sets for the connection. */
static ssize_t receive_throttled(struct connection_id id, struct msghdr *message, int flags)
{
    size_t bytes_max;
    enum nk_err err = connections_begin_read(id, &bytes_max);
    if (err != NK_OK) {
        errno = err == NK_BUSY ? EAGAIN : ECONNRESET;
        return -1;
    }
    struct iovec *buffers = message->msg_iov;
    size_t buffer_count = message->msg_iovlen;
    struct iovec first;
    if (bytes_max != SIZE_MAX && buffer_count > 0) {
        first = (struct iovec){buffers[0].iov_base, nk_min_size(buffers[0].iov_len, bytes_max)};
        message->msg_iov = &first;
        message->msg_iovlen = 1;
    }
    ssize_t size = syscall(SYS_recvmsg, id.fd, message, flags);
    message->msg_iov = buffers;
    message->msg_iovlen = buffer_count;
    return size;
}

ssize_t recvmsg(int fd, struct msghdr *message, int flags)
{
    bool plaintext;
    struct connection_id id = connections_find(fd, &plaintext);
    if (id.number == 0 || (flags & MSG_ERRQUEUE) != 0) {
        return syscall(SYS_recvmsg, fd, message, flags);
    }
    ssize_t size = receive_throttled(id, message, flags);
    for (size_t i = 0, remaining = size > 0 ? (size_t)size : 0; remaining > 0; i++) {
        uint8_t *data = message->msg_iov[i].iov_base;
        size_t part = nk_min_size(message->msg_iov[i].iov_len, remaining);
        remaining -= part;
        if (!(plaintext ? connections_received(id, data, part)
                        : connections_received_tls(id, nk_bytes_of(data, part)))) {
            errno = ECONNABORTED;
            return -1;
        }
    }
    return size;
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
    bool plaintext;
    struct connection_id id = connections_find(fd, &plaintext);

    /* Record the send first, because another thread may read the client's reply before the system
     * call returns. */
    if (plaintext) {
        connections_sent(id, nk_bytes_of(NULL, 0), false);
    }
    ssize_t size = syscall(SYS_sendmsg, fd, message, flags);
    for (size_t i = 0, remaining = size > 0 ? (size_t)size : 0; plaintext && remaining > 0; i++) {
        size_t part = nk_min_size(message->msg_iov[i].iov_len, remaining);
        remaining -= part;
        bool drained = i + 1 == message->msg_iovlen && part == message->msg_iov[i].iov_len;
        connections_sent(id, nk_bytes_of(message->msg_iov[i].iov_base, part), drained);
    }
    return size;
}

/* ---- OpenSSL ---- */

static void find_function(const char *name, void *out_function)
{
    void *function = dlsym(RTLD_NEXT, name);
    NK_ASSERT(function != NULL);
    memcpy(out_function, &function, sizeof function);
}

static void find_openssl(void)
{
    find_function("SSL_do_handshake", &openssl.do_handshake);
    find_function("SSL_read", &openssl.read);
    find_function("SSL_write", &openssl.write);
    openssl.fd_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, NULL);
    openssl.number_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, NULL);
}

void hooks_init(void)
{
    (void)pthread_once(&once, find_openssl);
}

_Static_assert(sizeof(uintptr_t) >= sizeof(uint64_t), "a slot must hold a connection number");

/* Reads the session's connection ID. Returns false if this process is the TLS client. */
static bool get_id(const SSL *ssl, struct connection_id *out_id)
{
    hooks_init();
    out_id->fd = (int)(intptr_t)SSL_get_ex_data(ssl, openssl.fd_index);
    out_id->number = (uintptr_t)SSL_get_ex_data(ssl, openssl.number_index);
    return SSL_is_server(ssl) != 0;
}

static void set_id(SSL *ssl, struct connection_id id)
{
    int stored = SSL_set_ex_data(ssl, openssl.fd_index, (void *)(intptr_t)id.fd) +
                 SSL_set_ex_data(ssl, openssl.number_index, (void *)(uintptr_t)id.number);
    NK_ASSERT(stored == 2);
}

static const char *handshake_error(const SSL *ssl)
{
    long verify_result = SSL_get_verify_result(ssl);
    unsigned long error = ERR_peek_error();
    if (verify_result != X509_V_OK) {
        return X509_verify_cert_error_string(verify_result);
    }
    const char *reason = ERR_reason_error_string(error);
    return reason != NULL ? reason : "the TLS handshake failed";
}

/* Runs the handshake and records when the client certificate expires. OpenSSL verifies the
 * certificate only during a full handshake, so an open connection or a resumed session could
 * otherwise outlive it. */
int SSL_do_handshake(SSL *ssl)
{
    /* The random is all zeros until the ClientHello has been read. */
    static const uint8_t no_random[CONNECTIONS_RANDOM_BYTES];
    struct connection_id id;
    bool server = get_id(ssl, &id);
    int result = openssl.do_handshake(ssl);
    uint8_t random[CONNECTIONS_RANDOM_BYTES];
    (void)SSL_get_client_random(ssl, random, sizeof random);
    if (server && id.number == 0 && memcmp(random, no_random, sizeof random) != 0) {
        id = connections_claim(random);

        /* If no connection matched, store a sentinel so that the session cannot be matched to a
         * later connection. */
        id.number = id.number != 0 ? id.number : UINT64_MAX;
        set_id(ssl, id);
    }
    const X509 *certificate = SSL_get0_peer_certificate(ssl);
    int days = 0;
    int seconds = 0;
    if (server && result == 1 && certificate != NULL) {
        (void)ASN1_TIME_diff(&days, &seconds, NULL, X509_get0_notAfter(certificate));
        connections_set_expiry(id, (days * SECONDS_PER_DAY + seconds) * (int64_t)NK_MS_PER_SEC);
    } else if (server && result != 1 && SSL_get_error(ssl, result) == SSL_ERROR_SSL) {
        connections_audit_tls_failure(id, handshake_error(ssl));
    }
    return result;
}

/* Reads and inspects decrypted data. Returning an error makes gRPC close the connection. */
int SSL_read(SSL *ssl, void *data, int capacity)
{
    struct connection_id id;
    bool server = get_id(ssl, &id);
    int size = openssl.read(ssl, data, capacity);
    return size <= 0 || !server || connections_received(id, data, (size_t)size) ? size : -1;
}

/* Writes data and treats the connection as drained, because gRPC encrypts new data only after its
 * previous write has completed. */
int SSL_write(SSL *ssl, const void *data, int size)
{
    struct connection_id id;
    bool server = get_id(ssl, &id);
    int written = openssl.write(ssl, data, size);
    if (written > 0 && server) {
        connections_sent(id, nk_bytes_of(data, (size_t)written), true);
    }
    return written;
}
