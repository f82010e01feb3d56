/* Identifies the keys of a target, and derives the ciphers from them. */

#include "services/admin/backup/archive/keys.h"

#include <inttypes.h>
#include <stdio.h>

#include "common/base/codec.h"

uint64_t archive_key_id(const struct nk_secret *keys, size_t line)
{
    if (keys == NULL || line >= keys->count) {
        return 0;
    }
    uint8_t derived[NK_SECRET_BYTES];
    nk_secret_derive(keys, line, "norikv backup key id 1", derived);
    return nk_get_u64(derived) | 1;
}

/* Returns the line that has the key, or SIZE_MAX. */
static size_t find_key_line(const struct nk_secret *keys, uint64_t key_id)
{
    for (size_t line = 0; keys != NULL && line < keys->count; line++) {
        if (archive_key_id(keys, line) == key_id) {
            return line;
        }
    }
    return SIZE_MAX;
}

bool archive_has_key(const struct nk_secret *keys, uint64_t key_id)
{
    return find_key_line(keys, key_id) != SIZE_MAX;
}

char *archive_format_key_id(uint64_t key_id, char out[ARCHIVE_KEY_ID_SIZE])
{
    out[0] = '\0';
    if (key_id != 0) {
        (void)snprintf(out, ARCHIVE_KEY_ID_SIZE, "%016" PRIx64, key_id);
    }
    return out;
}

bool archive_find_cipher(const struct nk_secret *keys, uint64_t key_id,
                         enum archive_content content, struct nk_cipher *out_cipher)
{
    size_t line = find_key_line(keys, key_id);
    if (line == SIZE_MAX) {
        return false;
    }
    *out_cipher = nk_cipher_derive(keys, line,
                                   content == ARCHIVE_CONTENT_MANIFEST ? "norikv backup manifest 1"
                                                                       : "norikv backup object 1");
    return true;
}
