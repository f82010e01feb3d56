#pragma once

/* The authorities that a gateway trusts for client certificates, which are those of
 * tls.client_ca_file and the issuers that are stored with its users. All functions are thread-safe.
 *
 * Thousands of issuers can have the same subject, so they are indexed by the key identifier with
 * which a certificate names its authority. An issuer is decoded only when a handshake needs it. */

#include "common/tls/authority.h"

struct nk_trust;

/* A stored issuer. The fields are those of struct nk_authority. */
struct nk_trusted_issuer {
    struct nk_bytes der;
    const uint8_t *fingerprint;
    uint64_t subject_hash;
    uint64_t key_id_hash;
};

/* Add and drop one reference to an issuer, which is trusted while it has any. Both take constant
 * time. nk_trust_add copies the issuer. */
void nk_trust_add(struct nk_trust *trust, const struct nk_trusted_issuer *issuer);
void nk_trust_drop(struct nk_trust *trust, const struct nk_trusted_issuer *issuer);

/* Reports that the issuers of all users have been added. Until then, the result for a certificate
 * whose signer is unknown is NK_ISSUER_POSTPONED, even if a known authority is above that
 * signer. */
void nk_trust_set_loaded(struct nk_trust *trust);

/* Returns the authorities that tls.client_ca_file currently contains. */
struct nk_authority_set nk_trust_file(struct nk_trust *trust);
