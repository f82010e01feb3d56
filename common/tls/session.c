#include "files.h"

#include <gnutls/x509.h>
#include <poll.h>

#include "common/base/assert.h"
#include "common/base/units.h"

static int on_handshake_finished(gnutls_session_t session, unsigned type, unsigned when,
                                 unsigned incoming, const gnutls_datum_t *message)
{
    (void)type, (void)when, (void)message;
    *(bool *)gnutls_db_get_ptr(session) |= incoming != 0;
    return 0;
}

void tls_present_certificate(const struct files *files, gnutls_session_t session)
{
    int error = gnutls_credentials_set(session, GNUTLS_CRD_CERTIFICATE, files->credentials);
    NK_ASSERT(error == 0);
    if (files->plain.client_ca != NULL) {
        gnutls_certificate_server_set_request(session, GNUTLS_CERT_REQUEST);
    }
}

/* The `established` pointer is stored with gnutls_db_set_ptr, because libmicrohttpd already uses
 * the session's user pointer. */
void nk_tls_serve(const struct nk_tls_files *files, void *session, bool *established)
{
    gnutls_db_set_ptr(session, established);
    gnutls_handshake_set_hook_function(session, GNUTLS_HANDSHAKE_FINISHED, GNUTLS_HOOK_POST,
                                       on_handshake_finished);
    tls_present_certificate((const struct files *)files, session);
}

static const char *describe_verify_status(unsigned status)
{
    if ((status & (GNUTLS_CERT_SIGNER_NOT_FOUND | GNUTLS_CERT_SIGNATURE_FAILURE)) != 0) {
        return "the client certificate is signed by an unknown authority";
    }
    if ((status & (GNUTLS_CERT_EXPIRED | GNUTLS_CERT_NOT_ACTIVATED)) != 0) {
        return "the client certificate has expired or is not yet valid";
    }
    return status != 0 ? "the client certificate is not valid for client authentication" : NULL;
}

void nk_tls_verify(void *session, struct nk_tls_client *out_client)
{
    static unsigned char for_clients[] = GNUTLS_KP_TLS_WWW_CLIENT;
    gnutls_typed_vdata_st purpose = {.type = GNUTLS_DT_KEY_PURPOSE_OID, .data = for_clients};
    *out_client = (struct nk_tls_client){.rejection = "a client certificate is required"};
    unsigned count = 0;
    unsigned status;
    const gnutls_datum_t *chain = gnutls_certificate_get_peers(session, &count);
    if (count == 0 || gnutls_certificate_verify_peers(session, &purpose, 1, &status) < 0) {
        return;
    }
    gnutls_x509_crt_t certificate;
    int error = gnutls_x509_crt_init(&certificate);
    NK_ASSERT(error == 0);
    if (gnutls_x509_crt_import(certificate, &chain[0], GNUTLS_X509_FMT_DER) == 0) {
        out_client->rejection = describe_verify_status(status);
        out_client->expires_ms =
            (uint64_t)gnutls_x509_crt_get_expiration_time(certificate) * NK_MS_PER_SEC;
        size_t size = sizeof out_client->name;
        if (gnutls_x509_crt_get_dn_by_oid(certificate, GNUTLS_OID_X520_COMMON_NAME, 0, 0,
                                          out_client->name, &size) != 0 ||
            strnlen(out_client->name, sizeof out_client->name) != size) {
            out_client->name[0] = '\0';
        }
    }
    gnutls_x509_crt_deinit(certificate);
}

/* Waits for the socket if `result` indicates that the call would block. Returns whether to
 * retry. */
static bool wait_for_retry(gnutls_session_t session, ssize_t result, int timeout_ms)
{
    struct pollfd wanted = {.fd = gnutls_transport_get_int(session),
                            .events = gnutls_record_get_direction(session) == 0 ? POLLIN : POLLOUT};
    return (result == GNUTLS_E_AGAIN || result == GNUTLS_E_INTERRUPTED) &&
           poll(&wanted, 1, timeout_ms) == 1;
}

size_t nk_tls_probe(int fd, int timeout_ms, struct nk_bytes request, char *out_response,
                    size_t capacity)
{
    gnutls_certificate_credentials_t credentials;
    gnutls_session_t session;
    bool initialized =
        gnutls_certificate_allocate_credentials(&credentials) == 0 &&
        gnutls_init(&session, GNUTLS_CLIENT | GNUTLS_NONBLOCK | GNUTLS_NO_SIGNAL) == 0 &&
        gnutls_priority_set_direct(session, NK_TLS_PRIORITIES, NULL) == 0 &&
        gnutls_credentials_set(session, GNUTLS_CRD_CERTIFICATE, credentials) == 0;
    NK_ASSERT(initialized);
    gnutls_transport_set_int(session, fd);
    ssize_t result;
    while (wait_for_retry(session, result = gnutls_handshake(session), timeout_ms)) {
    }
    if (result == 0 && gnutls_record_send(session, request.data, request.size) > 0) {
        while (wait_for_retry(session, result = gnutls_record_recv(session, out_response, capacity),
                              timeout_ms)) {
        }
    }
    gnutls_deinit(session);
    gnutls_certificate_free_credentials(credentials);
    return result > 0 ? (size_t)result : 0;
}
