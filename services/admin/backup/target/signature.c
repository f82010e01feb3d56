#include "signature.h"

#include <time.h>

#include <openssl/evp.h>
#include <openssl/hmac.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/secret/secret.h"
#include "services/admin/backup/archive/archive.h"

#define ALGORITHM       "AWS4-HMAC-SHA256"
#define HEX_SIZE        (2 * ARCHIVE_HASH_BYTES + 1)
#define MD5_BASE64_SIZE ((size_t)25)

static void format_sha256(struct nk_bytes data, char out[HEX_SIZE])
{
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    archive_hash(data, sha256);
    nk_hex_encode(nk_bytes_of(sha256, sizeof sha256), out);
}

static void format_md5(struct nk_bytes data, char out[MD5_BASE64_SIZE])
{
    uint8_t md5[16];
    int result = EVP_Digest(data.data, data.size, md5, NULL, EVP_md5(), NULL);
    NK_ASSERT(result == 1);
    (void)EVP_EncodeBlock((uint8_t *)out, md5, sizeof md5);
}

/* Replaces `key` with the HMAC of `text` under that key. */
static void chain_hmac(struct nk_buf *key, struct nk_bytes text)
{
    uint8_t mac[ARCHIVE_HASH_BYTES];
    const uint8_t *result =
        HMAC(EVP_sha256(), key->data, (int)key->size, text.data, text.size, mac, NULL);
    NK_ASSERT(result != NULL);
    nk_buf_clear(key);
    nk_buf_append(key, nk_bytes_of(mac, sizeof mac));
}

/* Adds the signed headers to the request, appends their names to `out_names`, and computes the hash
 * of the canonical request. */
static void add_signed_headers(const struct signature_input *input, const char *timestamp,
                               struct http_request *request, struct nk_text *out_names,
                               char out_hash[HEX_SIZE])
{
    char payload_hash[HEX_SIZE];
    format_sha256(request->body, payload_hash);
    char md5[MD5_BASE64_SIZE] = "";
    bool is_upload = strcmp(request->method, "PUT") == 0;
    if (is_upload) {
        format_md5(request->body, md5);
    }

    /* The headers are sorted by name. A header with an empty value is omitted. */
    const struct {
        const char *name;
        const char *value;
    } headers[] = {
        {"content-md5", md5},      {"content-type", is_upload ? "application/octet-stream" : ""},
        {"host", input->host},     {"x-amz-content-sha256", payload_hash},
        {"x-amz-date", timestamp}, {"x-amz-security-token", input->credentials->session_token},
    };
    struct nk_buf canonical = {0};
    nk_buf_printf(&canonical, "%s\n%s\n%s\n", request->method, input->path, input->query);
    for (size_t i = 0; i < NK_COUNT_OF(headers); i++) {
        if (headers[i].value[0] != '\0') {
            http_add_header(request, headers[i].name, headers[i].value);
            nk_buf_printf(&canonical, "%s:%s\n", headers[i].name, headers[i].value);
            nk_text_printf(out_names, "%s%s", out_names->size > 0 ? ";" : "", headers[i].name);
        }
    }
    nk_buf_printf(&canonical, "\n%s\n%s", out_names->data, payload_hash);
    format_sha256(nk_buf_bytes(&canonical), out_hash);
    nk_buf_deinit(&canonical);
}

void signature_add_headers(const struct signature_input *input, struct http_request *request)
{
    time_t seconds = (time_t)(input->wall_ms / NK_MS_PER_SEC);
    struct tm fields;
    char timestamp[32] = "";
    (void)strftime(timestamp, sizeof timestamp, "%Y%m%dT%H%M%SZ", gmtime_r(&seconds, &fields));
    char names_memory[128];
    struct nk_text names;
    nk_text_init(&names, names_memory, sizeof names_memory);
    char request_hash[HEX_SIZE];
    add_signed_headers(input, timestamp, request, &names, request_hash);

    struct nk_buf key = {0};
    nk_buf_printf(&key, "AWS4%s", input->credentials->secret);
    chain_hmac(&key, nk_bytes_of(timestamp, strlen("YYYYMMDD")));
    chain_hmac(&key, nk_bytes_of_string(input->region));
    chain_hmac(&key, nk_bytes_of_string("s3"));
    chain_hmac(&key, nk_bytes_of_string("aws4_request"));
    char scope_memory[128];
    struct nk_text scope;
    nk_text_init(&scope, scope_memory, sizeof scope_memory);
    nk_text_printf(&scope, "%.8s/%s/s3/aws4_request", timestamp, input->region);
    struct nk_buf text = {0};
    nk_buf_printf(&text, ALGORITHM "\n%s\n%s\n%s", timestamp, scope.data, request_hash);
    chain_hmac(&key, nk_buf_bytes(&text));
    char signature[HEX_SIZE];
    nk_hex_encode(nk_buf_bytes(&key), signature);

    nk_buf_clear(&text);
    nk_buf_printf(&text, ALGORITHM " Credential=%s/%s, SignedHeaders=%s, Signature=%s",
                  input->credentials->access_key, scope.data, names.data, signature);
    nk_buf_append_u8(&text, 0);
    http_add_header(request, "Authorization", (const char *)text.data);
    nk_buf_deinit(&text);
    nk_buf_deinit(&key);
}
