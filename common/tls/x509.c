#include "x509.h"

#include <time.h>

#include "common/base/assert.h"
#include "common/base/hash.h"

int64_t tls_unix_time_s(const ASN1_TIME *time)
{
    struct tm fields;
    return ASN1_TIME_to_tm(time, &fields) == 1 ? timegm(&fields) : 0;
}

void tls_fingerprint(const X509 *certificate, uint8_t out_fingerprint[static NK_FINGERPRINT_BYTES])
{
    unsigned char *key = NULL;
    int size = i2d_X509_PUBKEY(X509_get_X509_PUBKEY(certificate), &key);
    bool is_hashed =
        size > 0 && EVP_Digest(key, (size_t)size, out_fingerprint, NULL, EVP_sha256(), NULL) == 1;
    NK_ASSERT(is_hashed);
    OPENSSL_free(key);
}

bool tls_has_fingerprint(struct nk_bytes fingerprints,
                         const uint8_t fingerprint[static NK_FINGERPRINT_BYTES])
{
    for (size_t at = 0; at < fingerprints.size; at += NK_FINGERPRINT_BYTES) {
        if (memcmp(fingerprints.data + at, fingerprint, NK_FINGERPRINT_BYTES) == 0) {
            return true;
        }
    }
    return false;
}

void tls_append_fingerprints(const STACK_OF(X509) * certificates, struct nk_buf *out)
{
    for (int i = 0; i < sk_X509_num(certificates); i++) {
        uint8_t fingerprint[NK_FINGERPRINT_BYTES];
        tls_fingerprint(sk_X509_value(certificates, i), fingerprint);
        if (!tls_has_fingerprint(nk_buf_bytes(out), fingerprint)) {
            nk_buf_append(out, nk_bytes_of(fingerprint, sizeof fingerprint));
        }
    }
}

uint64_t tls_name_hash(const X509_NAME *name)
{
    return X509_NAME_hash_ex(name, NULL, NULL, NULL);
}

uint64_t tls_key_id_hash(const ASN1_OCTET_STRING *key_id)
{
    if (key_id == NULL) {
        return 0;
    }
    size_t size = (size_t)ASN1_STRING_length(key_id);
    return nk_xxh64(nk_bytes_of(ASN1_STRING_get0_data(key_id), size), 0) | 1;
}
