/* Tests the stored issuers. Unlike those of authority.h, these certificates have their own keys. */

#include <criterion/criterion.h>
#include <openssl/pem.h>

#include "common/base/units.h"
#include "common/tls/verify.h"
#include "tests/unit/tls/authority.h"

#define TENANT_COUNT 2000

enum { IS_CA = 1, HAS_KEY_IDS = 2, TWO_NAMES = 4 };

struct holder {
    EVP_PKEY *key;
    X509 *certificate;
};

static struct test_authority server;
static struct nk_trust *trust;

/* The monotonic clock advances by `step_us` whenever it is read. */
static uint64_t now_us;
static uint64_t step_us;

static struct holder holders[TENANT_COUNT + 16];
static size_t holder_count;

static uint64_t read_mono_us(void *)
{
    return now_us += step_us;
}

static uint64_t read_wall_ms(void *)
{
    return 1000 * NK_MS_PER_SEC;
}

static const struct nk_clock_ops clock_ops = {.mono_us = read_mono_us, .wall_ms = read_wall_ms};
static const struct nk_clock test_clock = {&clock_ops, NULL};

static void open_server(bool has_client_ca)
{
    test_authority_open(&server, test_clock, has_client_ca);
    trust = nk_tls_trust(server.tls);
}

static void close_server(void)
{
    test_authority_close(&server);
    for (size_t i = 0; i < holder_count; i++) {
        X509_free(holders[i].certificate);
        EVP_PKEY_free(holders[i].key);
    }
}

TestSuite(tls_trust, .fini = close_server, .timeout = 120);

static void add_extension(X509 *certificate, X509 *issuer, const char *name, const char *value)
{
    X509V3_CTX context;
    X509V3_set_ctx(&context, issuer, certificate, NULL, NULL, 0);
    X509_EXTENSION *extension = X509V3_EXT_nconf(NULL, &context, name, value);
    cr_assert_eq(X509_add_ext(certificate, extension, -1), 1);
    X509_EXTENSION_free(extension);
}

/* Creates a key and its certificate, which is self-signed if `signer` is NULL. */
static const struct holder *issue(const struct holder *signer, const char *name, unsigned flags)
{
    struct holder *holder = &holders[holder_count++];
    *holder = (struct holder){EVP_PKEY_Q_keygen(NULL, NULL, "ED25519"), X509_new()};
    signer = signer != NULL ? signer : holder;
    X509 *certificate = holder->certificate;
    for (int i = 0; i < ((flags & TWO_NAMES) != 0 ? 2 : 1); i++) {
        cr_assert(X509_NAME_add_entry_by_txt(X509_get_subject_name(certificate), "CN", MBSTRING_ASC,
                                             (const unsigned char *)name, -1, -1, 0));
    }
    cr_assert(X509_set_version(certificate, X509_VERSION_3) == 1 &&
              X509_set_issuer_name(certificate, X509_get_subject_name(signer->certificate)) == 1 &&
              ASN1_TIME_set(X509_getm_notBefore(certificate), 0) != NULL &&
              ASN1_TIME_set(X509_getm_notAfter(certificate), 2000) != NULL &&
              X509_set_pubkey(certificate, holder->key) == 1);
    if ((flags & IS_CA) != 0) {
        add_extension(certificate, signer->certificate, "basicConstraints", "CA:true");
    }
    if ((flags & HAS_KEY_IDS) != 0) {
        add_extension(certificate, signer->certificate, "subjectKeyIdentifier", "hash");
        add_extension(certificate, signer->certificate, "authorityKeyIdentifier", "keyid");
    }
    cr_assert_gt(X509_sign(certificate, signer->key, NULL), 0);
    return holder;
}

static void change_trust(void (*change)(struct nk_trust *, const struct nk_trusted_issuer *),
                         const struct holder *holder)
{
    X509 *certificate = holder->certificate;
    unsigned char *der = NULL;
    int size = i2d_X509(certificate, &der);
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];
    tls_fingerprint(certificate, fingerprint);
    change(trust,
           &(struct nk_trusted_issuer){nk_bytes_of(der, (size_t)size), fingerprint,
                                       tls_name_hash(X509_get_subject_name(certificate)),
                                       tls_key_id_hash(X509_get0_subject_key_id(certificate))});
    OPENSSL_free(der);
}

static void set_file(const struct holder *holder)
{
    STACK_OF(X509) *authorities = sk_X509_new_null();
    cr_assert_eq(sk_X509_push(authorities, holder->certificate), 1);
    tls_trust_set_file(trust, authorities);
    sk_X509_free(authorities);
}

static bool is_from(const struct nk_certificate_origin *origin, enum nk_issuer_source source,
                    const struct holder *issuer)
{
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];
    tls_fingerprint(issuer->certificate, fingerprint);
    return origin->source == source &&
           memcmp(origin->fingerprint, fingerprint, sizeof fingerprint) == 0;
}

static struct tls_verdict verify(const struct holder *holder)
{
    return tls_verify(trust, test_clock, 1, holder->certificate, NULL);
}

/* ---- Searches ---- */

Test(tls_trust, a_key_identifier_selects_one_of_many_authorities_with_the_same_subject)
{
    open_server(false);
    nk_trust_set_loaded(trust);
    for (size_t i = 0; i < TENANT_COUNT; i++) {
        change_trust(nk_trust_add, issue(NULL, "etcd-ca", IS_CA | HAS_KEY_IDS));
    }
    const struct holder *last = &holders[TENANT_COUNT - 1];
    const struct holder *unknown = issue(NULL, "etcd-ca", IS_CA | HAS_KEY_IDS);
    for (int is_known = 0; is_known <= 1; is_known++) {
        const struct holder *client = issue(is_known ? last : unknown, "client", HAS_KEY_IDS);
        struct tls_search search = {.clock = test_clock};
        sk_X509_pop_free(tls_trust_find_signer(trust, client->certificate, &search), X509_free);
        cr_expect_eq(search.tried_count, (size_t)is_known);
        struct tls_verdict verdict = verify(client);
        cr_expect(is_known ? is_from(&verdict.origin, NK_ISSUER_STORED, last)
                           : verdict.origin.source == NK_ISSUER_NONE);
    }
}

Test(tls_trust, searches_without_a_key_identifier_get_a_share_of_the_time)
{
    open_server(false);
    nk_trust_set_loaded(trust);
    const struct holder *last = NULL;
    for (size_t i = 0; i < 40; i++) {
        change_trust(nk_trust_add, last = issue(NULL, "etcd-ca", IS_CA | HAS_KEY_IDS));
    }
    const struct holder *client = issue(last, "client", 0);
    step_us = 2 * NK_US_PER_SEC;
    struct tls_verdict verdict = verify(client);
    cr_expect(is_from(&verdict.origin, NK_ISSUER_STORED, last));
    step_us = 0;
    cr_expect_eq(verify(client).origin.source, NK_ISSUER_POSTPONED);
    cr_expect_eq(verify(issue(last, "client", HAS_KEY_IDS)).origin.source, NK_ISSUER_STORED);
    now_us += 10 * NK_US_PER_SEC;
    cr_expect_eq(verify(client).origin.source, NK_ISSUER_STORED);
}

Test(tls_trust, an_issuer_is_trusted_while_it_has_a_user)
{
    open_server(false);
    const struct holder *issuer = issue(NULL, "ca", IS_CA);
    const struct holder *client = issue(issuer, "client", 0);
    cr_expect_eq(verify(client).origin.source, NK_ISSUER_POSTPONED);
    nk_trust_set_loaded(trust);
    change_trust(nk_trust_add, issuer);
    change_trust(nk_trust_add, issuer);
    change_trust(nk_trust_drop, issuer);
    cr_expect_eq(verify(client).origin.source, NK_ISSUER_STORED);
    change_trust(nk_trust_drop, issuer);
    cr_expect_eq(verify(client).origin.source, NK_ISSUER_NONE);
}

Test(tls_trust, a_subject_with_two_common_names_has_no_name)
{
    open_server(false);
    const struct holder *issuer = issue(NULL, "ca", IS_CA);
    set_file(issuer);
    struct tls_verdict verdict = verify(issue(issuer, "client", TWO_NAMES));
    cr_expect_eq(verdict.error, X509_V_OK);
    cr_expect_eq(verdict.name[0], '\0');
    cr_expect_not_null(strstr(verdict.origin.defect, "more than one common name"));
}

/* ---- Connections ---- */

struct connection {
    SSL *client;
    struct nk_tls_stream *stream;
};

/* Sends a message, after the handshake if necessary, and returns the server's result. */
static enum nk_err exchange_data(struct connection connection)
{
    static char data[32 * NK_KIB];
    struct nk_buf plaintext = {0};
    struct nk_buf reply = {0};
    enum nk_err err = NK_OK;
    for (bool is_sent = false; err == NK_OK && !is_sent;) {
        is_sent = SSL_write(connection.client, "data", 4) == 4;
        int size = BIO_read(SSL_get_wbio(connection.client), data, sizeof data);
        cr_assert_gt(size, 0);
        const char *rejection;
        nk_buf_clear(&reply);
        err = nk_tls_stream_receive(connection.stream, nk_bytes_of(data, (size_t)size), &plaintext,
                                    &reply, &rejection);
        (void)BIO_write(SSL_get_rbio(connection.client), reply.data, (int)reply.size);
    }

    /* This reads the session ticket. */
    (void)SSL_read(connection.client, data, 1);
    nk_buf_deinit(&plaintext);
    nk_buf_deinit(&reply);
    return err;
}

/* Connects with the certificate of `holder`. `intermediate` and `session` may be NULL. */
static struct connection connect_as(enum nk_tls_protocol protocol, const struct holder *holder,
                                    const struct holder *intermediate, SSL_SESSION *session)
{
    struct connection connection = {SSL_new(server.clients),
                                    nk_tls_stream_new(server.tls, protocol)};
    SSL *client = connection.client;
    SSL_set_bio(client, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()));
    SSL_set_connect_state(client);
    cr_assert(SSL_use_cert_and_key(client, holder->certificate, holder->key, NULL, 1) == 1 &&
              (intermediate == NULL || SSL_add1_chain_cert(client, intermediate->certificate)) &&
              SSL_set_session(client, session) == 1);
    SSL_SESSION_free(session);
    cr_assert_eq(exchange_data(connection), NK_OK);
    return connection;
}

/* Returns the client's session, which the caller frees. */
static SSL_SESSION *disconnect(struct connection connection)
{
    SSL_SESSION *session = SSL_get1_session(connection.client);
    SSL_set_shutdown(connection.client, SSL_SENT_SHUTDOWN);
    SSL_free(connection.client);
    nk_tls_stream_free(&connection.stream);
    return session;
}

static const struct nk_certificate_origin *origin_of(struct connection connection)
{
    return &nk_tls_stream_client(connection.stream)->origin;
}

Test(tls_trust, an_open_connection_follows_the_stored_issuers)
{
    open_server(false);
    nk_trust_set_loaded(trust);
    const struct holder *issuer = issue(NULL, "ca", IS_CA);
    struct connection connection = connect_as(NK_TLS_HTTP2, issue(issuer, "c", 0), NULL, NULL);
    for (int round = 0; round < 2; round++) {
        cr_expect_null(nk_tls_stream_client(connection.stream)->rejection);
        cr_expect_not_null(strstr(origin_of(connection)->defect, "unknown authority"));
        change_trust(nk_trust_add, issuer);
        cr_assert_eq(exchange_data(connection), NK_OK);
        cr_expect(is_from(origin_of(connection), NK_ISSUER_STORED, issuer));
        change_trust(nk_trust_drop, issuer);
        cr_assert_eq(exchange_data(connection), NK_OK);
    }
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, a_stored_intermediate_takes_its_certificates_from_the_root)
{
    open_server(true);
    nk_trust_set_loaded(trust);
    const struct holder *root = issue(NULL, "root", IS_CA);
    const struct holder *tenant = issue(root, "tenant", IS_CA);
    const struct holder *client = issue(tenant, "alice", 0);
    set_file(root);
    struct connection connection = connect_as(NK_TLS_HTTP2, client, tenant, NULL);
    cr_expect(is_from(origin_of(connection), NK_ISSUER_IN_FILE, root));
    cr_expect(origin_of(connection)->is_indirect);
    uint8_t signer[NK_FINGERPRINT_BYTES];
    tls_fingerprint(tenant->certificate, signer);
    cr_expect_arr_eq(origin_of(connection)->signer, signer, sizeof signer);
    change_trust(nk_trust_add, tenant);
    cr_expect_eq(exchange_data(connection), NK_DENIED);
    connection = connect_as(NK_TLS_HTTP2, client, tenant, disconnect(connection));
    cr_expect(is_from(origin_of(connection), NK_ISSUER_STORED, tenant));
    cr_expect(!origin_of(connection)->is_indirect && origin_of(connection)->is_below_file);

    change_trust(nk_trust_drop, tenant);
    cr_expect_eq(exchange_data(connection), NK_DENIED);
    connection = connect_as(NK_TLS_HTTP2, client, tenant, disconnect(connection));
    cr_expect(origin_of(connection)->is_indirect);
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, an_intermediate_does_not_count_as_its_root_before_the_issuers_are_loaded)
{
    open_server(true);
    const struct holder *root = issue(NULL, "root", IS_CA);
    const struct holder *middle = issue(root, "middle", IS_CA);
    set_file(root);
    struct connection direct = connect_as(NK_TLS_HTTP2, issue(root, "bob", 0), NULL, NULL);
    cr_expect(is_from(origin_of(direct), NK_ISSUER_IN_FILE, root));
    SSL_SESSION_free(disconnect(direct));

    /* The connection is admitted, because the token of root must work without the user list. */
    struct connection connection =
        connect_as(NK_TLS_HTTP2, issue(middle, "alice", 0), middle, NULL);
    cr_expect_eq(exchange_data(connection), NK_OK);
    cr_expect_null(nk_tls_stream_client(connection.stream)->rejection);
    cr_expect_eq(origin_of(connection)->source, NK_ISSUER_POSTPONED);

    nk_trust_set_loaded(trust);
    cr_expect_eq(exchange_data(connection), NK_OK);
    cr_expect(is_from(origin_of(connection), NK_ISSUER_IN_FILE, root));
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, a_connection_ends_when_the_root_of_its_stored_issuer_leaves_the_file)
{
    open_server(true);
    nk_trust_set_loaded(trust);
    const struct holder *root = issue(NULL, "root", IS_CA);
    const struct holder *middle = issue(root, "middle", IS_CA);
    const struct holder *client = issue(middle, "alice", 0);
    set_file(root);
    change_trust(nk_trust_add, middle);
    struct connection connection = connect_as(NK_TLS_HTTP2, client, middle, NULL);
    cr_expect(origin_of(connection)->is_below_file);
    set_file(issue(NULL, "other", IS_CA));
    cr_expect_eq(exchange_data(connection), NK_DENIED);
    connection = connect_as(NK_TLS_HTTP2, client, middle, disconnect(connection));
    cr_expect(is_from(origin_of(connection), NK_ISSUER_STORED, middle));
    cr_expect_not(origin_of(connection)->is_below_file);
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, a_connection_ends_when_its_authority_leaves_the_file)
{
    open_server(true);
    const struct holder *root = issue(NULL, "root", IS_CA);
    set_file(root);
    struct connection connection = connect_as(NK_TLS_HTTP2, issue(root, "c", 0), NULL, NULL);
    set_file(issue(NULL, "root", IS_CA));
    struct nk_buf ciphertext = {0};
    cr_expect_eq(nk_tls_stream_send(connection.stream, nk_bytes_of("x", 1), &ciphertext),
                 NK_DENIED);
    nk_buf_deinit(&ciphertext);
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, a_session_is_resumed_only_if_a_full_handshake_would_have_the_same_result)
{
    open_server(false);
    nk_trust_set_loaded(trust);
    const struct holder *issuer = issue(NULL, "ca", IS_CA);
    const struct holder *client = issue(issuer, "c", 0);

    /* The HTTP port asks for no certificate while there are no issuers. */
    struct connection connection = connect_as(NK_TLS_HTTP1, client, NULL, NULL);
    cr_expect_null(origin_of(connection)->defect);
    change_trust(nk_trust_add, issuer);
    for (int is_reused = 0; is_reused <= 1; is_reused++) {
        connection = connect_as(NK_TLS_HTTP1, client, NULL, disconnect(connection));
        cr_expect_eq(SSL_session_reused(connection.client), is_reused);
        cr_expect(is_from(origin_of(connection), NK_ISSUER_STORED, issuer));
    }
    change_trust(nk_trust_drop, issuer);
    connection = connect_as(NK_TLS_HTTP2, client, NULL, disconnect(connection));
    cr_expect_eq(origin_of(connection)->source, NK_ISSUER_NONE);
    SSL_SESSION_free(disconnect(connection));
}

Test(tls_trust, a_handshake_names_no_authority_while_there_are_stored_issuers)
{
    open_server(true);
    nk_trust_set_loaded(trust);
    const struct holder *issuer = issue(NULL, "ca", IS_CA);
    for (int name_count = 1; name_count >= 0; name_count--) {
        struct connection connection = connect_as(NK_TLS_HTTP1, issuer, NULL, NULL);
        const STACK_OF(X509_NAME) *names = SSL_get0_peer_CA_list(connection.client);
        cr_expect_eq(names != NULL ? sk_X509_NAME_num(names) : 0, name_count);
        SSL_SESSION_free(disconnect(connection));
        change_trust(nk_trust_add, issuer);
    }
}

/* ---- Files ---- */

/* Appends the certificate or the key of `holder`, with each line between `before` and `after`. */
static void append_pem(struct nk_buf *file, const struct holder *holder, bool is_key,
                       const char *before, const char *after)
{
    BIO *text = BIO_new(BIO_s_mem());
    cr_assert(is_key ? PEM_write_bio_PrivateKey(text, holder->key, NULL, NULL, 0, NULL, NULL)
                     : PEM_write_bio_X509(text, holder->certificate));
    char line[128];
    for (int size; (size = BIO_gets(text, line, sizeof line)) > 0;) {
        nk_buf_printf(file, "%s%.*s%s", before, size - 1, line, after);
    }
    BIO_free(text);
}

/* Expects that `file` yields `issuer`, or else fails with `cause`. Clears the file. */
static void expect_file(struct nk_buf *file, const struct holder *issuer, const char *cause)
{
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_authority authority;
    bool is_valid = nk_authority_parse(nk_buf_bytes(file), &authority, &reason);
    cr_assert_eq(is_valid, issuer != NULL, "%s", memory);
    if (is_valid) {
        uint8_t fingerprint[NK_FINGERPRINT_BYTES];
        tls_fingerprint(issuer->certificate, fingerprint);
        cr_expect_arr_eq(authority.fingerprint, fingerprint, sizeof fingerprint);
        nk_authority_deinit(&authority);
    }
    cr_expect_not_null(strstr(memory, cause), "%s", memory);
    nk_buf_clear(file);
}

Test(tls_trust, a_file_yields_its_lowest_authority_or_the_cause)
{
    open_server(false);
    const struct holder *root = issue(NULL, "ca", IS_CA);
    const struct holder *lower = issue(root, "lower", IS_CA);
    struct nk_buf file = {0};
    static const char *const styles[][2] = {
        {"", "\n"}, {"", "\r\n"}, {"", "\r"}, {"    ", " \n"}, {"\xEF\xBB\xBF", "\r\n\r\n"}};
    for (size_t i = 0; i < 2 * NK_COUNT_OF(styles); i++) {
        nk_buf_append_string(&file, "subject=CN = ca\n");
        append_pem(&file, root, true, "", "\n");
        append_pem(&file, i % 2 == 0 ? root : lower, false, styles[i / 2][0], styles[i / 2][1]);
        append_pem(&file, i % 2 == 0 ? lower : root, false, "", "\n");
        expect_file(&file, lower, "");
    }
    unsigned char *der = nk_buf_extend(&file, (size_t)i2d_X509(root->certificate, NULL));
    cr_assert_gt(i2d_X509(root->certificate, &der), 0);
    expect_file(&file, root, "");

    expect_file(&file, NULL, "no certificate");
    append_pem(&file, root, true, "", "\n");
    expect_file(&file, NULL, "a private key");
    append_pem(&file, issue(root, "client", 0), false, "", "\n");
    append_pem(&file, root, false, "", "\n");
    expect_file(&file, NULL, "\"CN=client\", which is not an authority");
    append_pem(&file, root, false, "", "\n");
    append_pem(&file, issue(NULL, "ca", IS_CA), false, "", "\n");
    expect_file(&file, NULL, "2 authorities");

    /* A damaged intermediate must not leave the root as the issuer. */
    append_pem(&file, lower, false, "", "\n");
    file.data[5] = 'X';
    append_pem(&file, root, false, "", "\n");
    expect_file(&file, NULL, "invalid certificate");
    append_pem(&file, root, false, "", "\n");
    append_pem(&file, lower, false, "", "\n");
    file.size -= 40;
    expect_file(&file, NULL, "incomplete");
    nk_buf_deinit(&file);
}
