/* gRPC shows neither its connections nor their bytes.  As with accept4() (accept.c), the program
 * has its own of the functions that gRPC reads and writes with.  Each calls the real one, and
 * shows the bytes to connections.h: recvmsg() and sendmsg() without TLS, SSL_read() and SSL_write()
 * with it.
 *
 * gRPC gives OpenSSL no descriptor.  A session finds its connection by the random of the
 * ClientHello, which recvmsg() has seen.  A session without a connection cannot read. */

#include <dlfcn.h>
#include <errno.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

#include "connections.h"

#define SECONDS_PER_DAY ((int64_t)(24 * 60 * 60))

static pthread_once_t once = PTHREAD_ONCE_INIT;
static struct {
    int (*do_handshake)(SSL *ssl);
    int (*read)(SSL *ssl, void *data, int capacity);
    int (*write)(SSL *ssl, const void *data, int size);
    int id_index; /* of a session's struct connection_id */
} openssl;

/* ---- The system ---- */

ssize_t recvmsg(int fd, struct msghdr *message, int flags)
{
    ssize_t size = syscall(SYS_recvmsg, fd, message, flags);
    if (size <= 0 || (flags & MSG_ERRQUEUE) != 0) {
        return size;
    }
    bool plain;
    struct connection_id id = connections_find(fd, &plain);
    for (size_t i = 0, left = (size_t)size; id.number != 0 && left > 0; i++) {
        uint8_t *data = message->msg_iov[i].iov_base;
        size_t part = nk_min_size(message->msg_iov[i].iov_len, left);
        left -= part;
        if (!(plain ? connections_received(id, data, part)
                    : connections_received_tls(id, nk_bytes_of(data, part)))) {
            errno = ECONNABORTED;
            return -1;
        }
    }
    return size;
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
    bool plain;
    struct connection_id id = connections_find(fd, &plain);
    if (plain) { /* another thread may read the answer before this call has returned */
        connections_sent(id, nk_bytes_of(NULL, 0), false);
    }
    ssize_t size = syscall(SYS_sendmsg, fd, message, flags);
    for (size_t i = 0, left = size > 0 ? (size_t)size : 0; plain && left > 0; i++) {
        size_t part = nk_min_size(message->msg_iov[i].iov_len, left);
        left -= part;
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

static void free_id(void *ssl, void *id, CRYPTO_EX_DATA *data, int index, long number,
                    void *pointer)
{
    (void)ssl, (void)data, (void)index, (void)number, (void)pointer;
    nk_free(id);
}

static void find_openssl(void)
{
    find_function("SSL_do_handshake", &openssl.do_handshake);
    find_function("SSL_read", &openssl.read);
    find_function("SSL_write", &openssl.write);
    openssl.id_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, free_id);
}

void hooks_init(void)
{
    (void)pthread_once(&once, find_openssl);
}

/* NULL: it is a client's session. */
static struct connection_id *id_of(SSL *ssl)
{
    hooks_init();
    struct connection_id *id = SSL_get_ex_data(ssl, openssl.id_index);
    if (id == NULL && SSL_is_server(ssl) != 0) {
        id = nk_alloc_zero(1, sizeof *id);
        int stored = SSL_set_ex_data(ssl, openssl.id_index, id);
        NK_ASSERT(stored == 1);
    }
    return id;
}

static const char *failure_of(const SSL *ssl)
{
    long verdict = SSL_get_verify_result(ssl);
    unsigned long error = ERR_peek_error();
    if (verdict != X509_V_OK) {
        return X509_verify_cert_error_string(verdict);
    }
    const char *reason = ERR_reason_error_string(error);
    return reason != NULL ? reason : "the TLS handshake did not succeed";
}

/* OpenSSL checks the client's certificate only in a full handshake.  A connection, and a session
 * that is resumed, would outlive it. */
int SSL_do_handshake(SSL *ssl)
{
    static const uint8_t no_random[CONNECTIONS_RANDOM_BYTES]; /* the ClientHello is not read yet */
    struct connection_id *id = id_of(ssl);
    int result = openssl.do_handshake(ssl);
    uint8_t random[CONNECTIONS_RANDOM_BYTES];
    (void)SSL_get_client_random(ssl, random, sizeof random);
    if (id != NULL && id->number == 0 && memcmp(random, no_random, sizeof random) != 0) {
        *id = connections_claim(random);
        id->number = id->number != 0 ? id->number : UINT64_MAX; /* it gets no later one */
    }
    const X509 *certificate = SSL_get0_peer_certificate(ssl);
    int days = 0;
    int seconds = 0;
    if (id != NULL && result == 1 && certificate != NULL) {
        (void)ASN1_TIME_diff(&days, &seconds, NULL, X509_get0_notAfter(certificate));
        connections_expire(*id, (days * SECONDS_PER_DAY + seconds) * (int64_t)NK_MS_PER_SEC);
    } else if (id != NULL && result != 1 && SSL_get_error(ssl, result) == SSL_ERROR_SSL) {
        connections_tell_tls_failure(*id, failure_of(ssl));
    }
    return result;
}

/* gRPC ends a connection whose read fails. */
int SSL_read(SSL *ssl, void *data, int capacity)
{
    const struct connection_id *id = id_of(ssl);
    int size = openssl.read(ssl, data, capacity);
    return size <= 0 || id == NULL || connections_received(*id, data, (size_t)size) ? size : -1;
}

/* gRPC encrypts only when its last write has ended. */
int SSL_write(SSL *ssl, const void *data, int size)
{
    const struct connection_id *id = id_of(ssl);
    int written = openssl.write(ssl, data, size);
    if (written > 0 && id != NULL) {
        connections_sent(*id, nk_bytes_of(data, (size_t)written), true);
    }
    return written;
}
