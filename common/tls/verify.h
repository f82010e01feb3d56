#pragma once

/* The part of struct nk_trust that is private to this library, and the verification of client
 * certificates against it. All functions are thread-safe. */

#include "common/env/clock.h"
#include "common/tls/trust.h"

#include "x509.h"

/* ---- trust.c ---- */

struct nk_trust *tls_trust_new(void);
void tls_trust_free(struct nk_trust *trust);

/* Replaces the authorities of tls.client_ca_file. */
void tls_trust_set_file(struct nk_trust *trust, const STACK_OF(X509) * authorities);

/* Returns a new reference to the authorities of the file, or NULL if there is no file. */
X509_STORE *tls_trust_file_store(struct nk_trust *trust);

/* Returns a positive number that increases whenever the set of authorities changes. */
uint64_t tls_trust_generation(const struct nk_trust *trust);
bool tls_trust_is_loaded(const struct nk_trust *trust);

/* Returns whether there are stored issuers, or whether that is not known yet. */
bool tls_trust_may_have_issuers(struct nk_trust *trust);

enum nk_issuer_source tls_trust_source(struct nk_trust *trust,
                                       const uint8_t fingerprint[static NK_FINGERPRINT_BYTES]);

/* The state of the search for the issuer of one client's certificates. */
struct tls_search {
    struct nk_clock clock;

    /* The number of issuers that have been tried. */
    size_t tried_count;

    /* Set if a search has been skipped because long searches have used up their share of time. */
    bool is_postponed;
};

/* Returns the stored certificates of the authority that has signed `certificate`. There are several
 * if users have different versions of it. The caller frees the stack and its elements. */
STACK_OF(X509) *
    tls_trust_find_signer(struct nk_trust *trust, X509 *certificate, struct tls_search *search);

/* ---- verify.c ---- */

/* The result of a verification. It is zeroed if the client has no certificate. */
struct tls_verdict {
    /* The generation of the authorities for which the result holds, or 0 if it is postponed. */
    uint64_t generation;

    /* X509_V_OK, or the reason why the chain is invalid. */
    int error;
    struct nk_certificate_origin origin;

    /* The remaining fields are set only for a valid chain. `is_direct` is set if the authority of
     * `origin` has signed the client's certificate. */
    bool is_direct;
    uint64_t expires_ms;
    char name[NK_COMMON_NAME_BYTES_MAX + 1];

    /* The number of sent bytes that no authority of tls.client_ca_file has signed. */
    size_t foreign_bytes;
};

/* Verifies a client's certificate. `sent` holds all certificates that the client has sent, and may
 * be NULL. `security_level` is that of the connection. */
struct tls_verdict tls_verify(struct nk_trust *trust, struct nk_clock clock, int security_level,
                              X509 *certificate, STACK_OF(X509) * sent);
