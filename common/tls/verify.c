#include "verify.h"

#include <openssl/err.h>

#include "common/base/assert.h"
#include "common/base/units.h"

/* The input and the result of the attempts to verify one chain. */
struct attempt {
    X509 *certificate;
    STACK_OF(X509) * sent;
    time_t now_s;
    int security_level;

    /* The verified chain, or NULL and the error of the last attempt. */
    STACK_OF(X509) * chain;
    int error;
    bool is_below_file;
};

static bool is_unknown_authority(int error)
{
    return error == X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT ||
           error == X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY ||
           error == X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE ||
           error == X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT ||
           error == X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN ||
           error == X509_V_ERR_CERT_SIGNATURE_FAILURE;
}

static const char *describe_verify_error(int error)
{
    if (error == X509_V_ERR_CERT_HAS_EXPIRED || error == X509_V_ERR_CERT_NOT_YET_VALID) {
        return "the client certificate has expired or is not yet valid";
    }
    return is_unknown_authority(error)
               ? "the client certificate is signed by an unknown authority"
               : "the client certificate is not valid for client authentication";
}

/* Returns whether a CRL distribution point is named relative to the issuer, which RFC 5280, section
 * 4.2.1.13, discourages. Verification copies the issuer's name for each such point, so a small
 * certificate could take 100 MiB. */
static bool has_relative_crl_name(const X509 *certificate)
{
    CRL_DIST_POINTS *points =
        X509_get_ext_d2i(certificate, NID_crl_distribution_points, NULL, NULL);
    bool is_relative = false;
    for (int i = 0; i < sk_DIST_POINT_num(points); i++) {
        const DIST_POINT_NAME *name = sk_DIST_POINT_value(points, i)->distpoint;
        is_relative |= name != NULL && name->type != 0;
    }
    CRL_DIST_POINTS_free(points);
    return is_relative;
}

/* Verifies the chain against either a store or a single authority. Neither needs to be a root. */
static void attempt_chain(struct attempt *attempt, X509_STORE *store, X509 *authority)
{
    X509_STORE_CTX *context = X509_STORE_CTX_new();
    STACK_OF(X509) *trusted = sk_X509_new_null();
    bool is_ready = context != NULL &&
                    X509_STORE_CTX_init(context, store, attempt->certificate, attempt->sent) == 1 &&
                    X509_STORE_CTX_set_default(context, "ssl_client") == 1 &&
                    (authority == NULL || sk_X509_push(trusted, authority) == 1);
    NK_ASSERT(is_ready);
    if (authority != NULL) {
        X509_STORE_CTX_set0_trusted_stack(context, trusted);
    }
    X509_STORE_CTX_set_flags(context, X509_V_FLAG_PARTIAL_CHAIN);
    X509_STORE_CTX_set_time(context, 0, attempt->now_s);
    X509_VERIFY_PARAM_set_auth_level(X509_STORE_CTX_get0_param(context), attempt->security_level);
    if (X509_verify_cert(context) == 1) {
        attempt->chain = X509_STORE_CTX_get1_chain(context);
    } else {
        int error = X509_STORE_CTX_get_error(context);
        attempt->error = error != X509_V_OK ? error : X509_V_ERR_UNSPECIFIED;
    }
    X509_STORE_CTX_free(context);
    sk_X509_free(trusted);
}

/* Tries the stored issuer that has signed `link`, which is one of the client's certificates.
 * Returns whether there is such an issuer. */
static bool attempt_issuers(struct nk_trust *trust, X509 *link, struct tls_search *search,
                            struct attempt *attempt)
{
    if (X509_self_signed(link, 0) != 0) {
        return false;
    }
    STACK_OF(X509) *signers = tls_trust_find_signer(trust, link, search);
    int count = sk_X509_num(signers);
    for (int i = 0; i < count && attempt->chain == NULL; i++) {
        attempt_chain(attempt, NULL, sk_X509_value(signers, i));
    }
    sk_X509_pop_free(signers, X509_free);
    return count > 0;
}

/* Finds the first known authority above the client's certificate. The certificate itself
 * comes last, because tls.client_ca_file may contain it. */
static void find_issuer(struct nk_trust *trust, const STACK_OF(X509) * chain,
                        struct tls_verdict *verdict)
{
    struct nk_certificate_origin *origin = &verdict->origin;
    int count = sk_X509_num(chain);
    for (int i = 1; i <= count && origin->source == NK_ISSUER_NONE; i++) {
        tls_fingerprint(sk_X509_value(chain, i % count), origin->fingerprint);
        origin->source = tls_trust_source(trust, origin->fingerprint);
        verdict->is_direct = i == 1;
        origin->is_indirect = i > 1 && i < count;
    }
    if (origin->is_indirect) {
        tls_fingerprint(sk_X509_value(chain, 1), origin->signer);
    } else {
        memcpy(origin->signer, origin->fingerprint, sizeof origin->signer);
    }
}

/* Programs disagree on whether the first or the last common name identifies the holder, so a
 * certificate with several common names does not match any user. */
static void read_common_name(const X509 *certificate, struct tls_verdict *verdict)
{
    const X509_NAME *subject = X509_get_subject_name(certificate);
    int at = X509_NAME_get_index_by_NID(subject, NID_commonName, -1);
    if (at >= 0 && X509_NAME_get_index_by_NID(subject, NID_commonName, at) >= 0) {
        verdict->origin.defect = "the client certificate has more than one common name";
        return;
    }
    const X509_NAME_ENTRY *entry = X509_NAME_get_entry(subject, at);
    unsigned char *name = NULL;
    int size = entry != NULL ? ASN1_STRING_to_UTF8(&name, X509_NAME_ENTRY_get_data(entry)) : 0;
    if (size > 0 && (size_t)size < sizeof verdict->name && memchr(name, 0, (size_t)size) == NULL) {
        memcpy(verdict->name, name, (size_t)size);
    }
    OPENSSL_free(name);
}

static uint64_t find_expiration_ms(const STACK_OF(X509) * chain)
{
    uint64_t expires_ms = UINT64_MAX;
    for (int i = 0; i < sk_X509_num(chain); i++) {
        int64_t expires_s = tls_unix_time_s(X509_get0_notAfter(sk_X509_value(chain, i)));
        expires_ms = nk_min_u64(expires_ms, (uint64_t)expires_s * NK_MS_PER_SEC);
    }
    return expires_ms;
}

/* Returns the size of the sent certificates that are not part of `chain`, which may be NULL. */
static size_t count_foreign_bytes(const STACK_OF(X509) * sent, const STACK_OF(X509) * chain)
{
    size_t bytes = 0;
    for (int i = 0; i < sk_X509_num(sent); i++) {
        const X509 *certificate = sk_X509_value(sent, i);
        if (i >= sk_X509_num(chain) || X509_cmp(certificate, sk_X509_value(chain, i)) != 0) {
            bytes += (size_t)i2d_X509(certificate, NULL);
        }
    }
    return bytes;
}

/* Tries the file and then the stored issuers. Returns false if the search is incomplete. */
static bool find_chain(struct nk_trust *trust, bool is_loaded, struct nk_clock clock,
                       struct attempt *attempt)
{
    bool is_harmless = !has_relative_crl_name(attempt->certificate);
    for (int i = 0; i < sk_X509_num(attempt->sent); i++) {
        is_harmless &= !has_relative_crl_name(sk_X509_value(attempt->sent, i));
    }
    if (!is_harmless) {
        attempt->error = X509_V_ERR_INVALID_EXTENSION;
        return true;
    }
    X509_STORE *store = tls_trust_file_store(trust);
    if (store != NULL) {
        attempt_chain(attempt, store, NULL);
        attempt->is_below_file = attempt->chain != NULL;
        X509_STORE_free(store);
    }
    struct tls_search search = {.clock = clock};
    bool is_decided =
        attempt->chain != NULL || attempt_issuers(trust, attempt->certificate, &search, attempt);
    for (int i = 0; i < sk_X509_num(attempt->sent) && !is_decided; i++) {
        X509 *link = sk_X509_value(attempt->sent, i);
        is_decided = link != attempt->certificate && attempt_issuers(trust, link, &search, attempt);
    }
    return is_decided || !is_unknown_authority(attempt->error) ||
           (is_loaded && !search.is_postponed);
}

struct tls_verdict tls_verify(struct nk_trust *trust, struct nk_clock clock, int security_level,
                              X509 *certificate, STACK_OF(X509) * sent)
{
    struct tls_verdict verdict = {.generation = tls_trust_generation(trust)};
    struct attempt attempt = {.certificate = certificate,
                              .sent = sent,
                              .now_s = (time_t)(nk_wall_ms(&clock) / NK_MS_PER_SEC),
                              .security_level = security_level,
                              .error = X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY};
    bool is_loaded = tls_trust_is_loaded(trust);
    bool is_complete = find_chain(trust, is_loaded, clock, &attempt);
    if (attempt.chain != NULL) {
        find_issuer(trust, attempt.chain, &verdict);
    }
    verdict.foreign_bytes = count_foreign_bytes(
        sent, verdict.origin.source == NK_ISSUER_IN_FILE ? attempt.chain : NULL);
    if (verdict.origin.source != NK_ISSUER_NONE) {
        verdict.origin.is_below_file = attempt.is_below_file;
        verdict.expires_ms = find_expiration_ms(attempt.chain);
        read_common_name(certificate, &verdict);

        /* The chain admits its client, but an intermediate may turn out to be a stored issuer. */
        is_complete = is_loaded || verdict.is_direct;
    } else {
        verdict.error = attempt.error;
        verdict.origin.defect = describe_verify_error(attempt.error);
    }
    if (!is_complete) {
        verdict.generation = 0;
        verdict.origin.source = NK_ISSUER_POSTPONED;
        verdict.origin.defect = "this gateway has not found the client certificate's authority yet";
    }
    sk_X509_pop_free(attempt.chain, X509_free);
    ERR_clear_error();
    return verdict;
}
