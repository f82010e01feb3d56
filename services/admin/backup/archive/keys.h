#pragma once

/* The ciphers of encrypted backups. FORMAT.md describes their use. */

#include "common/secret/secret.h"
#include "services/admin/backup/archive/archive.h"

/* Manifests and objects have separate ciphers. A client can choose the contents of an object by
 * writing large values, so an object must never be accepted as a manifest. */
enum archive_content {
    ARCHIVE_CONTENT_MANIFEST,
    ARCHIVE_CONTENT_OBJECT,
};

/* Derives the cipher of a key. Returns false if `keys` is NULL or lacks that key. */
[[nodiscard]] bool archive_find_cipher(const struct nk_secret *keys, uint64_t key_id,
                                       enum archive_content content, struct nk_cipher *out_cipher);

/* Computes the ID under which `cipher` encrypts the data. object.c implements it. */
void archive_keyed_hash(const struct nk_cipher *cipher, struct nk_bytes data,
                        uint8_t out_hash[ARCHIVE_HASH_BYTES]);
