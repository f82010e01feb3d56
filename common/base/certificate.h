#pragma once

/* What a TLS connection has established about the authority of a client certificate. */

#include <stddef.h>
#include <stdint.h>

/* A fingerprint is the SHA-256 hash of a public key, in the form of a SubjectPublicKeyInfo. It
 * stays the same when an authority renews its certificate. */
#define NK_FINGERPRINT_BYTES        ((size_t)32)

/* The number of hexadecimal digits of a fingerprint that tables and messages show. */
#define NK_FINGERPRINT_SHORT_DIGITS 16

#define NK_COMMON_NAME_BYTES_MAX    ((size_t)64)

enum nk_issuer_source {
    /* The client has no certificate, or no known authority has signed it. */
    NK_ISSUER_NONE,

    /* The search for the authority has been postponed, so the client should retry. */
    NK_ISSUER_POSTPONED,

    /* The authority is stored with a user, and is not in tls.client_ca_file. */
    NK_ISSUER_STORED,

    /* The authority is in tls.client_ca_file. */
    NK_ISSUER_IN_FILE,
};

/* Describes the first known authority above a certificate in its verified chain. A zeroed struct
 * stands for a client without a certificate. */
struct nk_certificate_origin {
    enum nk_issuer_source source;
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];

    /* Set if an unknown intermediate has signed the certificate, so that the known authority is not
     * its issuer. The holder of any intermediate can choose the name in such a certificate. */
    bool is_indirect;

    /* The fingerprint of the issuer, which differs from `fingerprint` only with `is_indirect`. */
    uint8_t signer[NK_FINGERPRINT_BYTES];

    /* Set if the chain led to tls.client_ca_file when it was verified, whatever `source` is. */
    bool is_below_file;

    /* A static string that explains why the certificate cannot identify a user, or NULL. */
    const char *defect;
};
