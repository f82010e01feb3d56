#include <criterion/criterion.h>
#include <malloc.h>
#include <openssl/x509v3.h>

#include "common/base/units.h"
#include "tests/unit/tls/authority.h"

static struct test_authority authority;
static uint64_t now_s = 1000;

/* The two ends of the current connection, and the results of the server. */
static SSL *client;
static struct nk_tls_stream *stream;
static struct nk_buf plaintext;
static struct nk_buf reply;
static const char *rejection;

static const int versions[] = {TLS1_2_VERSION, TLS1_3_VERSION};

/* Returns 0 with a sanitizer, which replaces the allocator. */
static int64_t heap_bytes(void)
{
    struct mallinfo2 heap = mallinfo2();
    return (int64_t)(heap.uordblks + heap.hblkhd);
}

static uint64_t read_clock_ms(void *)
{
    return now_s * NK_MS_PER_SEC;
}

static void open_authority(void)
{
    static const struct nk_clock_ops ops = {read_clock_ms, read_clock_ms};
    test_authority_open(&authority, (struct nk_clock){&ops, NULL}, true);
}

static void close_authority(void)
{
    test_authority_close(&authority);
    nk_buf_deinit(&plaintext);
    nk_buf_deinit(&reply);
}

TestSuite(tls_stream, .init = open_authority, .fini = close_authority, .timeout = 60);

/* Takes ownership of `certificate`, which may be NULL. */
static void open_connection(enum nk_tls_protocol protocol, int version, X509 *certificate)
{
    stream = nk_tls_stream_new(authority.tls, protocol);
    rejection = NULL;
    nk_buf_clear(&plaintext);
    client = SSL_new(authority.clients);
    SSL_set_bio(client, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()));
    SSL_set_connect_state(client);
    cr_assert_eq(SSL_set_max_proto_version(client, version), 1);
    cr_assert(certificate == NULL ||
              SSL_use_cert_and_key(client, certificate, authority.key, NULL, 1) == 1);
    X509_free(certificate);
}

/* Also checks that freeing the stream releases no more memory than the stream has reported. */
static void close_connection(void)
{
    int64_t bound = (int64_t)nk_tls_stream_bytes(stream);
    int64_t freed = heap_bytes();
    nk_tls_stream_free(&stream);
    freed -= heap_bytes();
    cr_expect_leq(freed, bound, "%" PRId64 " bytes exceed %" PRId64, freed, bound);
    SSL_set_shutdown(client, SSL_SENT_SHUTDOWN);
    SSL_free(client);
}

static enum nk_err receive_bytes(const void *data, size_t size)
{
    nk_buf_clear(&reply);
    enum nk_err err =
        nk_tls_stream_receive(stream, nk_bytes_of(data, size), &plaintext, &reply, &rejection);
    (void)BIO_write(SSL_get_rbio(client), reply.data, (int)reply.size);
    return err;
}

/* Lets the client send "data", and passes at most `bytes_max` of its output to the server. */
static enum nk_err run_connection(size_t bytes_max)
{
    static char data[128 * NK_KIB];
    enum nk_err err = NK_OK;
    for (bool is_sent = false; err == NK_OK && !is_sent && bytes_max > 0;) {
        is_sent = SSL_write(client, "data", 4) == 4;
        int size = BIO_read(SSL_get_wbio(client), data, (int)nk_min_size(bytes_max, sizeof data));
        cr_assert_gt(size, 0);
        bytes_max -= (size_t)size;
        err = receive_bytes(data, (size_t)size);
    }

    /* This reads the session ticket of TLS 1.3. */
    (void)SSL_read(client, data, 1);
    return err;
}

/* Returns a certificate whose extension is a sequence of `count` copies of `element`. */
static X509 *issue_with_sequence(time_t expires_s, int nid, struct nk_bytes element, size_t count)
{
    size_t size = count * element.size;
    struct nk_buf der = {0};
    nk_buf_append(&der,
                  nk_bytes_of((uint8_t[]){0x30, 0x82, (uint8_t)(size >> 8), (uint8_t)size}, 4));
    for (size_t i = 0; i < count; i++) {
        nk_buf_append(&der, element);
    }
    ASN1_OCTET_STRING *value = ASN1_OCTET_STRING_new();
    cr_assert_eq(ASN1_OCTET_STRING_set(value, der.data, (int)der.size), 1);
    X509_EXTENSION *extension = X509_EXTENSION_create_by_NID(NULL, nid, 0, value);
    X509 *certificate = test_authority_issue(&authority, "shop", expires_s, extension);
    X509_EXTENSION_free(extension);
    ASN1_OCTET_STRING_free(value);
    nk_buf_deinit(&der);
    return certificate;
}

Test(tls_stream, accepts_any_server_name)
{
    static char names[][16] = {"shop_norikv", "fd21::2"};
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        open_connection(NK_TLS_HTTP1, TLS1_3_VERSION, NULL);
        cr_assert_eq(SSL_set_tlsext_host_name(client, names[i]), 1);
        cr_expect_eq(run_connection(SIZE_MAX), NK_OK);
        cr_expect_eq(plaintext.size, 4);
        close_connection();
    }
}

Test(tls_stream, only_http2_requires_a_valid_certificate_in_the_handshake)
{
    for (size_t i = 0; i < 8; i++) {
        bool is_http2 = (i & 2) != 0;
        bool has_expired = (i & 4) != 0;
        open_connection(is_http2 ? NK_TLS_HTTP2 : NK_TLS_HTTP1, versions[i & 1],
                        has_expired ? test_authority_issue(&authority, "shop", 999, NULL) : NULL);
        cr_expect_eq(run_connection(SIZE_MAX), is_http2 ? NK_DENIED : NK_OK);
        const char *reason = is_http2 ? rejection : nk_tls_stream_client(stream)->rejection;
        cr_expect_not_null(strstr(reason, has_expired ? "has expired" : "is required"));
        cr_expect_eq(nk_tls_stream_client(stream)->expires_ms, 0);
        close_connection();
    }
}

Test(tls_stream, a_session_is_resumed_only_while_its_certificate_is_valid)
{
    for (size_t i = 0; i < NK_COUNT_OF(versions); i++) {
        SSL_SESSION *session = NULL;
        for (now_s = 1000; now_s <= 1020; now_s += 10) {
            open_connection(NK_TLS_HTTP2, versions[i],
                            now_s == 1000 ? test_authority_issue(&authority, "shop", 1015, NULL)
                                          : NULL);
            cr_assert_eq(SSL_set_session(client, session), 1);
            SSL_SESSION_free(session);
            cr_expect_eq(run_connection(SIZE_MAX), now_s < 1015 ? NK_OK : NK_DENIED);
            cr_expect_eq(SSL_session_reused(client), now_s == 1010);
            cr_expect_str_eq(nk_tls_stream_client(stream)->name, now_s < 1015 ? "shop" : "");
            session = SSL_get1_session(client);
            close_connection();
        }
        SSL_SESSION_free(session);
    }
}

Test(tls_stream, rejects_renegotiation)
{
    open_connection(NK_TLS_HTTP1, TLS1_2_VERSION, NULL);
    cr_assert_eq(run_connection(SIZE_MAX), NK_OK);
    cr_assert_eq(SSL_renegotiate(client), 1);
    cr_expect_neq(run_connection(SIZE_MAX), NK_OK);
    cr_expect_eq(plaintext.size, 4);
    close_connection();
}

Test(tls_stream, responds_to_plaintext_with_an_alert_or_an_http_error)
{
    for (enum nk_tls_protocol protocol = NK_TLS_HTTP2; protocol <= NK_TLS_HTTP1; protocol++) {
        open_connection(protocol, TLS1_3_VERSION, NULL);
        cr_expect_eq(receive_bytes("PRI * HTTP/2.0", 14), NK_DENIED);
        const char *expected = protocol == NK_TLS_HTTP2 ? "\x15\x03" : "HTTP/1.1 400 ";
        cr_expect(nk_bytes_starts_with(nk_buf_bytes(&reply), nk_bytes_of_string(expected)));
        close_connection();
    }
}

Test(tls_stream, the_size_is_an_upper_bound_at_every_point_of_a_connection)
{
    for (size_t i = 0; i < NK_COUNT_OF(versions); i++) {
        bool is_complete = false;
        for (size_t size = 0; !is_complete; size += size < 12 ? 1 : 13) {
            open_connection(NK_TLS_HTTP2, versions[i],
                            test_authority_issue(&authority, "shop", 2000, NULL));
            cr_assert_eq(run_connection(size), NK_OK);
            is_complete = plaintext.size > 0;
            close_connection();
        }
    }
}

Test(tls_stream, the_size_is_an_upper_bound_for_hostile_handshakes)
{
    /* This is the header of the largest ClientHello. */
    open_connection(NK_TLS_HTTP2, TLS1_3_VERSION, NULL);
    cr_expect_eq(receive_bytes("\x16\3\1\0\4\1\2\1\x44", 9), NK_OK);
    close_connection();

    open_connection(NK_TLS_HTTP1, TLS1_3_VERSION, NULL);
    STACK_OF(X509_NAME) *names = sk_X509_NAME_new_null();
    while (sk_X509_NAME_push(names, X509_NAME_new()) < 15000) {
    }
    SSL_set0_CA_list(client, names);
    cr_expect_eq(run_connection(SIZE_MAX), NK_OK);
    close_connection();

    /* The elements are empty DNS names, and distribution points with a relative name. */
    open_connection(NK_TLS_HTTP1, TLS1_3_VERSION,
                    issue_with_sequence(999, NID_subject_alt_name, nk_bytes_of("\x82\0", 2), 7500));
    cr_expect_eq(run_connection(SIZE_MAX), NK_OK);
    close_connection();
    open_connection(NK_TLS_HTTP1, TLS1_3_VERSION,
                    issue_with_sequence(2000, NID_crl_distribution_points,
                                        nk_bytes_of("\x30\4\xa0\2\xa1\0", 6), 2500));
    cr_expect_eq(run_connection(SIZE_MAX), NK_OK);
    cr_expect_not_null(nk_tls_stream_client(stream)->rejection);
    close_connection();
}
