#pragma once

/* The properties of a certificate that several modules of this library use. */

#include <openssl/x509v3.h>

#include "common/base/buf.h"
#include "common/base/certificate.h"

/* Returns a certificate's time as seconds since the Unix epoch, or 0 if it is malformed. */
int64_t tls_unix_time_s(const ASN1_TIME *time);

void tls_fingerprint(const X509 *certificate, uint8_t out_fingerprint[static NK_FINGERPRINT_BYTES]);

/* Returns whether `fingerprints`, which is a concatenation, contains `fingerprint`. */
bool tls_has_fingerprint(struct nk_bytes fingerprints,
                         const uint8_t fingerprint[static NK_FINGERPRINT_BYTES]);

/* Appends the fingerprints of `certificates` that `out` does not contain yet. */
void tls_append_fingerprints(const STACK_OF(X509) * certificates, struct nk_buf *out);

/* These hashes are stored with the users, so they must never change. That of a missing key
 * identifier is 0. */
uint64_t tls_name_hash(const X509_NAME *name);
uint64_t tls_key_id_hash(const ASN1_OCTET_STRING *key_id);
