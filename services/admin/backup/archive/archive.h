#pragma once

/* Reads and writes backups at a target, in the format that FORMAT.md describes.
 *
 * Every function that takes `reason` may block and may be called on any thread. It returns the
 * errors of the target (common/env/target.h) in addition to those that are listed here. */

#include "common/base/arena.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "common/env/fs.h"
#include "common/env/target.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/engine/checkpoint_reader/checkpoint_reader.h"

#define ARCHIVE_OBJECT_BYTES       ((size_t)NK_MIB)
#define ARCHIVE_HASH_BYTES         ((size_t)32)

/* The buffer size for the name of an object or a backup, including the NUL. */
#define ARCHIVE_NAME_SIZE          ((size_t)128)

#define ARCHIVE_DIRECTORY_ID_BYTES ((size_t)16)

/* The directory of one cluster at a target. */
struct archive {
    const struct nk_target *target;

    /* The name of the directory, which consists of 32 hexadecimal digits. */
    char cluster_id[33];
};

void archive_init(struct archive *archive, const struct nk_target *target,
                  const uint8_t cluster_id[16]);

/* ---- A directory as a target (directory.c) ---- */

struct archive_directory {
    struct nk_fs fs;

    /* The path within `fs`. */
    const char *path;

    /* The name to use in error messages. */
    const char *display_name;

    /* Whether to create the directory if it is missing. Otherwise, a missing directory is an error,
     * because it indicates an unmounted volume. */
    bool create_if_missing;

    /* A random number that makes this process's temporary file names unique. */
    uint64_t nonce;
    _Atomic uint64_t put_count;

    /* The hash of the last parent directory that is known to be durable. */
    _Atomic uint64_t durable_parent;
};

struct nk_target archive_directory_target(struct archive_directory *directory);

/* ---- Keys (keys.c) ----
 *
 * `keys` is nk_target.keys, and may be NULL. A key ID is public, and 0 stands for no key. */

#define ARCHIVE_KEY_ID_SIZE ((size_t)17)

/* Returns the ID of the key on a line of the key file, or 0 if there is no such line. New backups
 * use line 0. */
uint64_t archive_key_id(const struct nk_secret *keys, size_t line);

bool archive_has_key(const struct nk_secret *keys, uint64_t key_id);

/* Formats an ID as 16 hexadecimal digits, or 0 as "". Returns `out`. */
char *archive_format_key_id(uint64_t key_id, char out[ARCHIVE_KEY_ID_SIZE]);

/* ---- Objects (object.c) ---- */

struct archive_object {
    /* The SHA-256 hash of the contents or, if `key_id` is set, their keyed hash. */
    uint8_t hash[ARCHIVE_HASH_BYTES];

    /* The key that encrypts the object. It must be one of the target's keys, or 0. */
    uint64_t key_id;

    /* The operation that first wrote the object. */
    uint64_t operation;
};

void archive_hash(struct nk_bytes data, uint8_t out_sha256[ARCHIVE_HASH_BYTES]);

/* Returns the object under which a new backup stores the data. The caller sets `operation`. */
struct archive_object archive_object_for(const struct archive *archive, struct nk_bytes data);

/* Converts an entry of a manifest that archive_manifest_decode has validated. */
struct archive_object archive_object_of(const Norikv__Internal__V1__ArchivedObject *message);

void archive_object_name(const struct archive_object *object, char out[ARCHIVE_NAME_SIZE]);

/* Encrypts the data if the object has a key, and writes it. `data` must match the object's hash. */
enum nk_err archive_object_put(const struct archive *archive, const struct archive_object *object,
                               struct nk_bytes data, struct nk_text *reason);

/* Reads and decrypts an object into *out_data, replacing its contents. Returns NK_CORRUPT if the
 * object is missing, does not match its hash or fails authentication. */
enum nk_err archive_object_get(const struct archive *archive, const struct archive_object *object,
                               size_t size_max, struct nk_buf *out_data, struct nk_text *reason);

/* How long the target keeps an object. The fields are those of struct nk_target_progress. */
struct archive_lifetime {
    uint64_t expires_ms;
    uint64_t locked_for_ms;
};

/* Checks that an object can be read, without downloading it. Returns NK_NOT_FOUND or
 * NK_AWAITING_RESTORE, without appending to `reason`, if the object is missing or archived.
 * *out_lifetime is zero after any error. */
enum nk_err archive_object_find(const struct archive *archive, const char *name,
                                struct archive_lifetime *out_lifetime, struct nk_text *reason);

enum archive_mark {
    /* The object is corrupt or missing. */
    ARCHIVE_MARK_CORRUPT,
    ARCHIVE_MARK_ARCHIVED,
};

/* Sets or clears a mark of an object. */
enum nk_err archive_object_mark(const struct archive *archive, const char *name,
                                enum archive_mark mark, bool is_set, struct nk_text *reason);

/* These functions write and look up a marker file, which admin processes use to check that they
 * share the same target. The lookup returns NK_NOT_FOUND if the marker does not exist.
 * *out_lifetime receives the lifetime of a new upload. */
enum nk_err archive_marker_put(const struct archive *archive, uint64_t operation,
                               struct archive_lifetime *out_lifetime, struct nk_text *reason);
enum nk_err archive_marker_find(const struct archive *archive, uint64_t operation,
                                struct nk_text *reason);

/* Each of these files holds one random token. The tokens identify the cluster that is writing to
 * the directory. */
enum archive_token_file {
    ARCHIVE_TOKEN_CANDIDATE,
    ARCHIVE_TOKEN_WRITER,
    ARCHIVE_TOKEN_NOTICE,
};

enum nk_err archive_token_put(const struct archive *archive, enum archive_token_file file,
                              uint64_t token, struct nk_text *reason);

/* Reads a token file. Returns NK_NOT_FOUND, without appending to `reason`, if the file does not
 * exist. If the file does not contain a valid token, the token is reported as UINT64_MAX. */
enum nk_err archive_token_get(const struct archive *archive, enum archive_token_file file,
                              uint64_t *out_token, struct nk_text *reason);

/* ---- Manifests (manifest.c) ---- */

#define ARCHIVE_MANIFEST_BYTES_MAX ((size_t)NK_GIB)

/* Formats a backup ID such as "20261226-023000-1a2b3c4d-7" from the time, the first eight digits of
 * the cluster ID and the operation number. */
void archive_backup_id(const struct archive *archive, uint64_t wall_ms, uint64_t operation,
                       char out[ARCHIVE_NAME_SIZE]);
bool archive_backup_id_valid(const char *id);

/* Returns the operation number at the end of a backup ID or an object name, or UINT64_MAX if there
 * is no number. */
uint64_t archive_operation_of(const char *name);

/* Encodes a manifest, and encrypts it with the first key unless `keys` is NULL. */
void archive_manifest_encode(const Norikv__Internal__V1__Manifest *manifest,
                             const struct nk_secret *keys, struct nk_buf *out);

/* Decrypts, decodes and validates a manifest, allocating from `arena`, and sets the `key_id` of its
 * summary. Returns NK_CORRUPT or NK_FORMAT_TOO_NEW on failure, or NK_UNAUTHENTICATED if `keys`
 * lacks the manifest's key. An unencrypted manifest is accepted even if there are keys, so a caller
 * that relies on the contents must also call archive_manifest_require_authentic. */
enum nk_err archive_manifest_decode(struct nk_bytes bytes, const struct nk_secret *keys,
                                    struct nk_arena *arena,
                                    Norikv__Internal__V1__Manifest **out_manifest);

/* Reads and decodes a manifest. Returns NK_NOT_FOUND or an error of archive_manifest_decode. */
enum nk_err archive_manifest_get(const struct archive *archive, const char *id,
                                 struct nk_arena *arena,
                                 Norikv__Internal__V1__Manifest **out_manifest,
                                 struct nk_text *reason);

/* The fields of an encrypted manifest that can be read without its key. They are not authenticated
 * in that case. */
struct archive_label {
    uint64_t key_id;
    uint8_t origin[16];
};

/* Works like archive_manifest_get, and sets *out_label if the result is NK_UNAUTHENTICATED. */
enum nk_err archive_manifest_get_labeled(const struct archive *archive, const char *id,
                                         struct nk_arena *arena,
                                         Norikv__Internal__V1__Manifest **out_manifest,
                                         struct archive_label *out_label, struct nk_text *reason);

/* Returns whether the manifest is not encrypted although the target has keys. */
bool archive_manifest_lacks_authentication(const struct archive *archive,
                                           const Norikv__Internal__V1__Manifest *manifest);

/* Returns NK_UNAUTHENTICATED and explains how to override the check if the manifest lacks
 * authentication. Does not block. */
enum nk_err archive_manifest_require_authentic(const struct archive *archive,
                                               const Norikv__Internal__V1__Manifest *manifest,
                                               struct nk_text *reason);

/* Computes a hash of the manifest's users, including their credentials and the permissions of
 * anonymous clients. */
void archive_manifest_hash_users(const Norikv__Internal__V1__Manifest *manifest,
                                 uint8_t out_sha256[ARCHIVE_HASH_BYTES]);

/* Checks whether the manifest exists. The manifest is looked up by name, because a directory
 * listing may be out of date. */
enum nk_err archive_manifest_exists(const struct archive *archive, const char *id, bool *out_exists,
                                    struct nk_text *reason);

/* Writing the manifest publishes a backup, and removing the manifest deletes the backup. */
enum nk_err archive_manifest_put(const struct archive *archive, const char *id,
                                 struct nk_bytes encoded, struct nk_text *reason);
enum nk_err archive_manifest_remove(const struct archive *archive, const char *id,
                                    struct nk_text *reason);

/* Returns whether the cluster with the given ID, or a clone of that cluster, made the backup. This
 * includes the backups from before a salvage changed the ID. */
bool archive_manifest_has_origin(const Norikv__Internal__V1__Manifest *manifest,
                                 const uint8_t cluster_id[16]);

/* Calls `visit` for each object reference in the manifest. An object may be visited more than
 * once. */
void archive_manifest_visit(const Norikv__Internal__V1__Manifest *manifest,
                            void (*visit)(void *visitor, uint32_t shard,
                                          const struct archive_object *object),
                            void *visitor);

/* ---- All backups (catalog.c) ---- */

/* Lists the cluster directories at a target. The caller frees *out_archives, even after an
 * error. */
enum nk_err archive_list(const struct nk_target *target, struct archive **out_archives,
                         size_t *out_count, struct nk_text *reason);

/* Lists the backups in the directory, and appends each backup ID as a NUL-terminated string. */
enum nk_err archive_list_backups(const struct archive *archive, struct nk_buf *out_ids,
                                 struct nk_text *reason);

/* Adds the name of each object that is marked as corrupt to the set `out_names`. */
enum nk_err archive_list_corrupt_objects(const struct archive *archive, struct nk_map *out_names,
                                         struct nk_text *reason);

/* Finds the directory that contains a backup. Returns NK_NOT_FOUND if there is no such backup. */
enum nk_err archive_find(const struct nk_target *target, const char *id,
                         struct archive *out_archive, struct nk_text *reason);

/* The backups and objects of one directory, according to its manifests. */
struct archive_catalog {
    struct nk_arena arena;

    /* The summaries of the backups, without their shards, in ascending order of operation
     * number. */
    Norikv__V1__Backup **backups;
    size_t count;

    /* Maps the name of every referenced object to its struct archive_object. */
    struct nk_map objects;

    /* The sets of object names that are marked as corrupt and as archived. */
    struct nk_map corrupt;
    struct nk_map archived;

    /* Objects written by operations up to this number may be referenced by a manifest that could
     * not be found, read or decrypted. */
    uint64_t unknown_through;
};

/* Reads all manifests in the directory. The caller must call archive_catalog_deinit even after an
 * error. archive_catalog_deinit also accepts a zero-initialized catalog. */
enum nk_err archive_catalog_read(const struct archive *archive, struct archive_catalog *out_catalog,
                                 struct nk_text *reason);

/* Reads the catalog like archive_catalog_read, and includes the backups in `known_ids` even if
 * the target does not list them yet. Those backups need not exist. */
enum nk_err archive_catalog_read_with(const struct archive *archive, char *const *known_ids,
                                      size_t known_count, struct archive_catalog *out_catalog,
                                      struct nk_text *reason);
void archive_catalog_deinit(struct archive_catalog *catalog);

/* Deletes unreferenced objects and temporary files that were written by operations up to
 * `operation`. All those operations must have stopped writing before the catalog was read, and the
 * catalog must include the recent backups. If the target protects some objects from deletion,
 * deletes the others and returns NK_CONFLICT. */
enum nk_err archive_sweep(const struct archive *archive, const struct archive_catalog *catalog,
                          uint64_t operation, struct nk_text *reason);

/* ---- The objects that the target really has (inventory.c) ----
 *
 * Because a listing may be out of date, an object counts as missing or archived only if a lookup by
 * name confirms it. */

/* The effects of the target's lifecycle rules. */
struct archive_lifecycle {
    /* Set if the target has announced that it will delete an object. */
    bool expires;

    /* Set if the target has moved a referenced object to an archive storage class. */
    bool archives;
};

enum archive_reuse {
    /* The object is missing, is marked, may be archived, is due to expire, or is not locked for
     * long enough. It must be rewritten under the same name. */
    ARCHIVE_REUSE_NEVER,

    /* archive_check_reuse must decide, because a listing does not show lifetimes. */
    ARCHIVE_REUSE_AFTER_LOOKUP,
    ARCHIVE_REUSE_ALLOWED,
};

/* An object that a new backup may reuse, because it is in the catalog or an earlier attempt of the
 * same operation wrote it. archive_read_reusable_objects maps hashes to these structs, which it
 * allocates from the arena of the catalog. */
struct archive_reusable_object {
    struct archive_object object;
    enum archive_reuse reuse;

    /* Set if a lookup has shown that the object is due to expire. */
    bool expires;
};

/* Finds the objects that the backup `operation` may reuse. *lifecycle holds the rules that affect
 * all objects, and receives the archiving rules that affect the objects of the catalog. */
enum nk_err archive_read_reusable_objects(const struct archive *archive,
                                          struct archive_catalog *catalog, uint64_t operation,
                                          struct archive_lifecycle *lifecycle,
                                          struct nk_map *out_reusable, struct nk_text *reason);

/* Resolves ARCHIVE_REUSE_AFTER_LOOKUP, and does nothing for other objects. `upload` is the lifetime
 * of a new upload. */
enum nk_err archive_check_reuse(const struct archive *archive,
                                const struct archive_lifetime *upload,
                                struct archive_reusable_object *reusable, struct nk_text *reason);

/* Checks that every object of the manifest exists, without verifying its contents. Returns
 * NK_NOT_FOUND if an object is missing, and NK_AWAITING_RESTORE if an object is archived. */
enum nk_err archive_check_objects_exist(const struct archive *archive,
                                        const Norikv__Internal__V1__Manifest *manifest,
                                        struct nk_text *reason);

/* Looks up an object again before it is marked as missing, with the results of archive_object_find.
 * Returns NK_IO unless a listing first shows a backup, because an unmounted volume looks like an
 * empty directory. */
enum nk_err archive_confirm_missing(const struct archive *archive, const char *name,
                                    struct nk_text *reason);

struct archive_survey {
    /* Set if marks were added, so that the states in the catalog are out of date. */
    bool marked;
    struct archive_lifecycle lifecycle;
};

/* Marks the objects of the catalog that are missing or archived. */
enum nk_err archive_survey(const struct archive *archive, const struct archive_catalog *catalog,
                           struct archive_survey *out_survey, struct nk_text *reason);

/* ---- Reading the LSM tree of a shard directly from the target (tree.c) ----
 *
 * A tree may be used by one thread at a time. Its functions return NK_NOT_FOUND if an object is
 * corrupt or missing, and NK_CORRUPT if a file was already corrupt when it was backed up. */

struct archive_tree;

/* The number of objects that a tree caches in memory. An iterator needs one cached object for each
 * table that it merges, whereas archive_tree_check reads one table at a time. */
#define ARCHIVE_CACHE_FOR_ITERATING ((size_t)32)
#define ARCHIVE_CACHE_FOR_CHECKING  ((size_t)3)

/* Opens the tree, borrowing `archive` and `shard`. The caller must close *out_tree even after an
 * error. */
enum nk_err archive_tree_open(const struct archive *archive,
                              const Norikv__Internal__V1__ArchivedShard *shard, size_t cache_size,
                              struct archive_tree **out_tree, struct nk_text *reason);

/* Frees the tree and sets *tree to NULL. Does not block. */
void archive_tree_close(struct archive_tree **tree);

/* Returns the reader, which the tree owns. Use archive_tree_explain to translate its errors to
 * those described above. */
struct checkpoint_reader *archive_tree_reader(const struct archive_tree *tree);
enum nk_err archive_tree_explain(const struct archive_tree *tree, enum nk_err err,
                                 struct nk_text *reason);

/* Reads an entire table and verifies its block checksums. */
enum nk_err archive_tree_check(struct archive_tree *tree, const char *file, struct nk_text *reason);
