#pragma once

/* Reads the certificates of authorities. All functions are thread-safe. On failure, they append the
 * cause to `reason` as a predicate, such as "contains no certificate", so that the caller can put
 * the name of the input before it. */

#include "common/base/buf.h"
#include "common/base/certificate.h"
#include "common/base/text.h"

#define NK_AUTHORITY_BYTES_MAX ((size_t)4096)

struct nk_authority {
    struct nk_buf der;
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];
    uint64_t expires_ms;

    /* The hashes by which an issued certificate refers to the authority. `key_id_hash` is 0 if the
     * authority has no subject key identifier. */
    uint64_t subject_hash;
    uint64_t key_id_hash;

    /* Set unless the certificate is self-signed. */
    bool is_intermediate;

    /* Printable ASCII in the form of RFC 2253, which may be truncated. */
    char subject[128];
};

/* Summarizes a set of authorities, such as those of tls.client_ca_file. */
struct nk_authority_set {
    /* The number of distinct public keys. */
    uint32_t count;

    /* The XOR of their fingerprints, which is the fingerprint itself if there is only one. */
    uint8_t digest[NK_FINGERPRINT_BYTES];
};

/* Adds a fingerprint, which the set must not contain yet. */
void nk_authority_set_add(struct nk_authority_set *set,
                          const uint8_t fingerprint[static NK_FINGERPRINT_BYTES]);

/* Decodes one certificate in DER, which must be that of an authority. */
bool nk_authority_decode(struct nk_bytes der, struct nk_authority *out_authority,
                         struct nk_text *reason);

/* Reads the one authority of a file in PEM or DER. If the file is a chain of authorities, the
 * result is the lowest of them. Private keys beside the certificates are ignored. */
bool nk_authority_parse(struct nk_bytes file, struct nk_authority *out_authority,
                        struct nk_text *reason);

/* A key that signs client certificates. */
struct nk_signer {
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];

    /* Set unless its certificate is self-signed. */
    bool is_intermediate;
};

/* Appends a struct nk_signer for each certificate in a file to `out`. A certificate must be that of
 * an authority, or be self-signed. */
bool nk_authority_parse_signers(struct nk_bytes file, struct nk_buf *out, struct nk_text *reason);

void nk_authority_deinit(struct nk_authority *authority);
