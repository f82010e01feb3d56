/* Uses the input as the file of an issuer. An authority that norikvctl accepts must also be
 * accepted by the admin process, with the same fingerprint. */

#include "common/base/assert.h"
#include "common/tls/tls.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char memory[512];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_authority parsed;
    if (!nk_authority_parse(nk_bytes_of(data, size), &parsed, &reason)) {
        NK_ASSERT(reason.size > 0);
        return 0;
    }
    struct nk_authority decoded;
    bool is_decoded = nk_authority_decode(nk_buf_bytes(&parsed.der), &decoded, &reason);
    NK_ASSERT(is_decoded &&
              memcmp(parsed.fingerprint, decoded.fingerprint, NK_FINGERPRINT_BYTES) == 0);
    nk_authority_deinit(&decoded);
    nk_authority_deinit(&parsed);
    return 0;
}
