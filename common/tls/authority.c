#include "authority.h"

#include <openssl/err.h>
#include <openssl/pem.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/base/user_text.h"

#include "x509.h"

#define LABEL_BYTES_MAX ((size_t)40)

void nk_authority_set_add(struct nk_authority_set *set,
                          const uint8_t fingerprint[static NK_FINGERPRINT_BYTES])
{
    set->count++;
    for (size_t i = 0; i < NK_FINGERPRINT_BYTES; i++) {
        set->digest[i] ^= fingerprint[i];
    }
}

void nk_authority_deinit(struct nk_authority *authority)
{
    nk_buf_deinit(&authority->der);
}

/* ---- One certificate ---- */

static void add_subject(struct nk_text *text, const X509 *certificate)
{
    BIO *memory = BIO_new(BIO_s_mem());
    NK_ASSERT(memory != NULL);
    (void)X509_NAME_print_ex(memory, X509_get_subject_name(certificate), 0, XN_FLAG_RFC2253);
    char subject[sizeof((struct nk_authority *)0)->subject - 1];
    int size = BIO_read(memory, subject, sizeof subject);
    nk_text_add_bytes(text, nk_bytes_of(subject, size > 0 ? (size_t)size : 0));
    BIO_free(memory);
}

/* Returns NULL unless `der` is exactly one certificate. */
static X509 *decode_certificate(struct nk_bytes der)
{
    const unsigned char *at = der.data;
    X509 *certificate = der.size > 0 ? d2i_X509(NULL, &at, (long)der.size) : NULL;
    if (certificate != NULL && at != der.data + der.size) {
        X509_free(certificate);
        return NULL;
    }
    return certificate;
}

static bool check_is_authority(X509 *certificate, struct nk_text *reason)
{
    if (X509_check_ca(certificate) == 0) {
        nk_text_add(reason, "contains the certificate of \"");
        add_subject(reason, certificate);
        nk_text_add(reason, "\", which is not an authority; use only the certificate of the "
                            "authority that signs the client's certificate");
        return false;
    }
    return true;
}

static bool describe_authority(X509 *certificate, struct nk_authority *out_authority,
                               struct nk_text *reason)
{
    int size = i2d_X509(certificate, NULL);
    if (size <= 0 || (size_t)size > NK_AUTHORITY_BYTES_MAX) {
        nk_text_printf(reason, "contains a certificate of more than %zu bytes",
                       NK_AUTHORITY_BYTES_MAX);
        return false;
    }
    if (X509_get0_pubkey(certificate) == NULL) {
        nk_text_add(reason, "contains a certificate with an unsupported type of key");
        return false;
    }
    int64_t expires_s = tls_unix_time_s(X509_get0_notAfter(certificate));
    *out_authority = (struct nk_authority){
        .expires_ms = expires_s > 0 ? (uint64_t)expires_s * NK_MS_PER_SEC : 0,
        .subject_hash = tls_name_hash(X509_get_subject_name(certificate)),
        .key_id_hash = tls_key_id_hash(X509_get0_subject_key_id(certificate)),
        .is_intermediate = X509_self_signed(certificate, 1) != 1,
    };
    unsigned char *der = nk_buf_extend(&out_authority->der, (size_t)size);
    (void)i2d_X509(certificate, &der);
    tls_fingerprint(certificate, out_authority->fingerprint);
    struct nk_text subject;
    nk_text_init(&subject, out_authority->subject, sizeof out_authority->subject);
    add_subject(&subject, certificate);
    return true;
}

bool nk_authority_decode(struct nk_bytes der, struct nk_authority *out_authority,
                         struct nk_text *reason)
{
    X509 *certificate = decode_certificate(der);
    if (certificate == NULL) {
        nk_text_add(reason, "is not a certificate in DER format");
    }
    bool is_valid = certificate != NULL && check_is_authority(certificate, reason) &&
                    describe_authority(certificate, out_authority, reason);
    X509_free(certificate);
    ERR_clear_error();
    return is_valid;
}

/* ---- Files ---- */

static bool contains(struct nk_bytes line, const char *part)
{
    return line.size > 0 && memmem(line.data, line.size, part, strlen(part)) != NULL;
}

static void push_certificate(STACK_OF(X509) * certificates, X509 *certificate)
{
    int count = sk_X509_push(certificates, certificate);
    NK_ASSERT(count > 0);
}

static bool push_pem_block(const struct nk_buf *block, STACK_OF(X509) * certificates)
{
    static char no_password[] = "";
    BIO *text = BIO_new_mem_buf(block->data, (int)block->size);
    NK_ASSERT(text != NULL);
    X509 *certificate = PEM_read_bio_X509_AUX(text, NULL, NULL, no_password);
    BIO_free(text);
    if (certificate != NULL) {
        push_certificate(certificates, certificate);
    }
    return certificate != NULL;
}

/* `other` is the first line that begins a block of another type, or is empty. */
static void explain_missing_certificate(struct nk_bytes file, struct nk_bytes other,
                                        struct nk_text *reason)
{
    if (contains(other, "PRIVATE KEY")) {
        nk_text_add(reason, "contains a private key; use the authority's certificate instead");
        return;
    }
    if (nk_bytes_starts_with(file, nk_bytes_of_string("\x30\x82"))) {
        nk_text_add(reason, "is in a binary format, such as PKCS #12, but is not a single "
                            "certificate; export the authority's certificate as PEM");
        return;
    }
    nk_text_add(reason, "contains no certificate in PEM format");
    if (other.size > 0) {
        nk_text_add(reason, ", but ");
        nk_text_add_escaped(reason,
                            nk_bytes_of(other.data, nk_min_size(other.size, LABEL_BYTES_MAX)));
    }
    nk_user_text_explain(file, reason);
}

/* Reads at least one certificate. OpenSSL receives one block of trimmed lines at a time, because it
 * would silently skip an indented or damaged block, and another certificate would then be used. */
static bool read_certificates(struct nk_bytes file, STACK_OF(X509) * certificates,
                              struct nk_text *reason)
{
    X509 *binary = decode_certificate(file);
    if (binary != NULL) {
        push_certificate(certificates, binary);
        return true;
    }
    struct nk_buf block = {0};
    struct nk_bytes other = {0};
    struct nk_bytes rest = file;
    size_t number = 0;
    bool is_intact = true;
    for (struct nk_bytes line; is_intact && nk_user_text_next_line(&rest, &line); number++) {
        bool is_boundary = contains(line, "CERTIFICATE-----");
        bool is_first = contains(line, "-----BEGIN ");
        other = is_first && !is_boundary && other.size == 0 ? line : other;
        if (line.size > 0 && (is_boundary || block.size > 0)) {
            is_intact = !is_first || block.size == 0;
            nk_buf_append(&block, line);
            nk_buf_append_u8(&block, '\n');
        }
        if (is_intact && is_boundary && !is_first) {
            is_intact = push_pem_block(&block, certificates);
            nk_buf_clear(&block);
        }
    }
    is_intact = is_intact && block.size == 0;
    nk_buf_deinit(&block);
    if (!is_intact) {
        nk_text_printf(reason, "has an incomplete or invalid certificate that ends on line %zu",
                       number);
    } else if (sk_X509_num(certificates) == 0) {
        explain_missing_certificate(file, other, reason);
    }
    return is_intact && sk_X509_num(certificates) > 0;
}

static bool have_same_key(const X509 *a, const X509 *b)
{
    return EVP_PKEY_eq(X509_get0_pubkey(a), X509_get0_pubkey(b)) == 1;
}

/* The signature decides, because unrelated authorities can have the same subject. */
static bool has_signed_another(X509 *authority, const STACK_OF(X509) * certificates)
{
    for (int i = 0; i < sk_X509_num(certificates); i++) {
        X509 *other = sk_X509_value(certificates, i);
        if (X509_check_issued(authority, other) == X509_V_OK && !have_same_key(authority, other) &&
            X509_verify(other, X509_get0_pubkey(authority)) == 1) {
            return true;
        }
    }
    return false;
}

/* Returns the only authority that has not signed another one, or NULL. Among the certificates of
 * one key, the one that expires last is selected. */
static X509 *find_lowest_authority(const STACK_OF(X509) * certificates)
{
    X509 *lowest = NULL;
    for (int i = 0; i < sk_X509_num(certificates); i++) {
        X509 *certificate = sk_X509_value(certificates, i);
        if (has_signed_another(certificate, certificates)) {
            continue;
        }
        if (lowest != NULL && !have_same_key(lowest, certificate)) {
            return NULL;
        }
        if (lowest == NULL ||
            ASN1_TIME_compare(X509_get0_notAfter(certificate), X509_get0_notAfter(lowest)) > 0) {
            lowest = certificate;
        }
    }
    return lowest;
}

bool nk_authority_parse(struct nk_bytes file, struct nk_authority *out_authority,
                        struct nk_text *reason)
{
    STACK_OF(X509) *certificates = sk_X509_new_null();
    bool is_valid = read_certificates(file, certificates, reason);
    for (int i = 0; is_valid && i < sk_X509_num(certificates); i++) {
        is_valid = check_is_authority(sk_X509_value(certificates, i), reason);
    }
    X509 *lowest = is_valid ? find_lowest_authority(certificates) : NULL;
    if (is_valid && lowest == NULL) {
        nk_text_printf(reason,
                       "contains %d authorities that do not form one chain; save each issuer in "
                       "a file of its own",
                       sk_X509_num(certificates));
    }
    is_valid = lowest != NULL && describe_authority(lowest, out_authority, reason);
    sk_X509_pop_free(certificates, X509_free);
    ERR_clear_error();
    return is_valid;
}

bool nk_authority_parse_signers(struct nk_bytes file, struct nk_buf *out, struct nk_text *reason)
{
    STACK_OF(X509) *certificates = sk_X509_new_null();
    bool is_valid = read_certificates(file, certificates, reason);
    for (int i = 0; is_valid && i < sk_X509_num(certificates); i++) {
        X509 *certificate = sk_X509_value(certificates, i);
        struct nk_signer signer = {.is_intermediate = X509_self_signed(certificate, 1) != 1};
        is_valid = !signer.is_intermediate || check_is_authority(certificate, reason);
        tls_fingerprint(certificate, signer.fingerprint);
        nk_buf_append(out, nk_bytes_of(&signer, sizeof signer));
    }
    sk_X509_pop_free(certificates, X509_free);
    ERR_clear_error();
    return is_valid;
}
