#pragma once

/* Backups as they lie at a target: FORMAT.md.
 *
 * Every call that takes `reason` may block, on any thread, and fails like the target
 * (common/env/target.h) unless more is said. */

#include "common/base/arena.h"
#include "common/base/map.h"
#include "common/env/fs.h"
#include "common/env/target.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/lsm/lsm.h"

#define ARCHIVE_OBJECT_BYTES       ((size_t)NK_MIB)
#define ARCHIVE_HASH_BYTES         ((size_t)32)
#define ARCHIVE_NAME_SIZE          ((size_t)128) /* of objects and backups, with the NUL */

#define ARCHIVE_DIRECTORY_ID_BYTES ((size_t)16)

/* The part of a target that one cluster writes. */
struct archive {
    const struct nk_target *target;
    char cluster_id[33]; /* hexadecimal */
};

void archive_init(struct archive *archive, const struct nk_target *target,
                  const uint8_t cluster_id[16]);

/* ---- A directory as a target (directory.c) ---- */

struct archive_directory {
    struct nk_fs fs;
    const char *path;  /* in `fs` */
    const char *shown; /* for people */
    bool creates;      /* if it is missing; else that is an error: a volume that is not mounted */
    uint64_t nonce;    /* of this process */
    _Atomic uint64_t put_count;
    _Atomic uint64_t durable_parent; /* a hash of the last one that a put has made or synced */
};

struct nk_target archive_directory_target(struct archive_directory *directory);

/* ---- Objects (object.c) ---- */

struct archive_object {
    uint8_t sha256[ARCHIVE_HASH_BYTES];
    uint64_t operation; /* that wrote it first */
};

void archive_hash(struct nk_bytes data, uint8_t out_sha256[ARCHIVE_HASH_BYTES]);

/* Of a message that archive_manifest_decode has accepted. */
struct archive_object archive_object_of(const Norikv__Internal__V1__ArchivedObject *message);

void archive_object_name(const struct archive_object *object, char out[ARCHIVE_NAME_SIZE]);

NK_MUST_CHECK enum nk_err archive_object_put(const struct archive *archive,
                                             const struct archive_object *object,
                                             struct nk_bytes data, struct nk_text *reason);

/* Replaces *out_data.  NK_CORRUPT: it is missing, or has another hash. */
NK_MUST_CHECK enum nk_err archive_object_get(const struct archive *archive,
                                             const struct archive_object *object, size_t size_max,
                                             struct nk_buf *out_data, struct nk_text *reason);

/* Records that the object is damaged, or takes that back. */
NK_MUST_CHECK enum nk_err archive_object_mark(const struct archive *archive, const char *name,
                                              bool damaged, struct nk_text *reason);

/* A file by which admin processes find out that they have the same target.  NK_NOT_FOUND. */
NK_MUST_CHECK enum nk_err archive_marker_put(const struct archive *archive, uint64_t operation,
                                             struct nk_text *reason);
NK_MUST_CHECK enum nk_err archive_marker_find(const struct archive *archive, uint64_t operation,
                                              struct nk_text *reason);

/* Files that hold one random token each. They show which cluster writes to the directory. */
enum archive_token_file {
    ARCHIVE_TOKEN_CANDIDATE,
    ARCHIVE_TOKEN_WRITER,
    ARCHIVE_TOKEN_NOTICE,
};

NK_MUST_CHECK enum nk_err archive_token_put(const struct archive *archive,
                                            enum archive_token_file file, uint64_t token,
                                            struct nk_text *reason);

/* Returns NK_NOT_FOUND, without a reason, if the file does not exist. If the file does not contain
 * a token, the result is UINT64_MAX. */
NK_MUST_CHECK enum nk_err archive_token_get(const struct archive *archive,
                                            enum archive_token_file file, uint64_t *out_token,
                                            struct nk_text *reason);

/* ---- Manifests (manifest.c) ---- */

#define ARCHIVE_MANIFEST_BYTES_MAX ((size_t)NK_GIB)

/* "20261226-023000-1a2b3c4d-7": time, start of the cluster id, operation. */
void archive_backup_id(const struct archive *archive, uint64_t wall_ms, uint64_t operation,
                       char out[ARCHIVE_NAME_SIZE]);
bool archive_backup_id_valid(const char *id);

/* The number at the end of the name of a backup or an object; UINT64_MAX: there is none. */
uint64_t archive_operation_of(const char *name);

void archive_manifest_encode(const Norikv__Internal__V1__Manifest *manifest, struct nk_buf *out);

/* The manifest lives in `arena`.  NK_CORRUPT, NK_FORMAT_TOO_NEW. */
NK_MUST_CHECK enum nk_err archive_manifest_decode(struct nk_bytes bytes, struct nk_arena *arena,
                                                  Norikv__Internal__V1__Manifest **out_manifest);

/* Also NK_NOT_FOUND. */
NK_MUST_CHECK enum nk_err archive_manifest_get(const struct archive *archive, const char *id,
                                               struct nk_arena *arena,
                                               Norikv__Internal__V1__Manifest **out_manifest,
                                               struct nk_text *reason);

/* Checks by name whether the manifest exists, because a listing may be out of date. */
NK_MUST_CHECK enum nk_err archive_manifest_exists(const struct archive *archive, const char *id,
                                                  bool *out_exists, struct nk_text *reason);

/* With these the backup begins and ends to exist. */
NK_MUST_CHECK enum nk_err archive_manifest_put(const struct archive *archive, const char *id,
                                               struct nk_bytes encoded, struct nk_text *reason);
NK_MUST_CHECK enum nk_err archive_manifest_remove(const struct archive *archive, const char *id,
                                                  struct nk_text *reason);

/* Calls `visit` for each object of the manifest, some more than once. */
void archive_manifest_visit(const Norikv__Internal__V1__Manifest *manifest,
                            void (*visit)(void *visitor, uint32_t shard,
                                          const struct archive_object *object),
                            void *visitor);

/* ---- All backups (catalogue.c) ---- */

/* The clusters at a target.  The caller frees *out_archives. */
NK_MUST_CHECK enum nk_err archive_list(const struct nk_target *target,
                                       struct archive **out_archives, size_t *out_count,
                                       struct nk_text *reason);

/* Appends the ID of each backup that the target lists in the directory, followed by a NUL. */
NK_MUST_CHECK enum nk_err archive_list_backups(const struct archive *archive,
                                               struct nk_buf *out_ids, struct nk_text *reason);

/* The cluster that has made the backup.  NK_NOT_FOUND. */
NK_MUST_CHECK enum nk_err archive_find(const struct nk_target *target, const char *id,
                                       struct archive *out_archive, struct nk_text *reason);

/* What a cluster has at the target, as its manifests say. */
struct archive_catalogue {
    struct nk_arena arena;
    Norikv__V1__Backup **backups; /* without shards; by their operations, rising */
    size_t count;
    struct nk_map objects; /* name -> struct archive_object: those that any backup has */
    struct nk_map damaged; /* name -> anything: those that are marked */
    uint64_t unknown_to;   /* objects of operations up to this may be in a manifest not read */
};

/* The caller ends with archive_catalogue_deinit in any case; a zeroed one may be ended, too. */
NK_MUST_CHECK enum nk_err archive_catalogue_read(const struct archive *archive,
                                                 struct archive_catalogue *out_catalogue,
                                                 struct nk_text *reason);

/* Reads the catalogue like archive_catalogue_read, and includes the backups in `known_ids` even if
 * the target does not list them yet. Those backups need not exist. */
NK_MUST_CHECK enum nk_err archive_catalogue_read_with(const struct archive *archive,
                                                      char *const *known_ids, size_t known_count,
                                                      struct archive_catalogue *out_catalogue,
                                                      struct nk_text *reason);
void archive_catalogue_deinit(struct archive_catalogue *catalogue);

/* What a new backup need not write: the objects of the catalogue, and those that an earlier attempt
 * of its operation has written.  sha256 -> archive_stocked, in the arena of the catalogue. */
struct archive_stocked {
    uint64_t operation;
    bool usable; /* else it is missing or marked: write it again under the same name */
};
NK_MUST_CHECK enum nk_err archive_stock_read(const struct archive *archive,
                                             struct archive_catalogue *catalogue,
                                             uint64_t operation, struct nk_map *out_stock,
                                             struct nk_text *reason);

/* Checks that every object of the manifest exists, without verifying its contents. Lists the
 * objects once, and looks up by name any object that the listing omits. Returns NK_NOT_FOUND if an
 * object is missing. */
NK_MUST_CHECK enum nk_err
archive_check_objects_exist(const struct archive *archive,
                            const Norikv__Internal__V1__Manifest *manifest, struct nk_text *reason);

/* Removes the objects of operations up to `operation` that no backup of the catalogue has, and what
 * puts have left.  No such operation may be writing, and the catalogue was read after the last
 * one, with the recent backups. */
NK_MUST_CHECK enum nk_err archive_sweep(const struct archive *archive,
                                        const struct archive_catalogue *catalogue,
                                        uint64_t operation, struct nk_text *reason);

/* ---- The tree of one shard, read where it lies (tree.c) ----
 *
 * One thread at a time.  Its calls fail with NK_NOT_FOUND
 * if an object is damaged or missing, with NK_CORRUPT if a file was damaged before the backup. */

struct archive_tree;

/* The number of objects that a tree keeps in memory. Iterating needs one for each table that is
 * merged, whereas archive_tree_check reads one table at a time. */
#define ARCHIVE_CACHE_FOR_ITERATING ((size_t)32)
#define ARCHIVE_CACHE_FOR_CHECKING  ((size_t)3)

/* Borrows `archive` and `shard`.  The caller closes *out_tree in any case. */
NK_MUST_CHECK enum nk_err archive_tree_open(const struct archive *archive,
                                            const Norikv__Internal__V1__ArchivedShard *shard,
                                            size_t cache_size, struct archive_tree **out_tree,
                                            struct nk_text *reason);
void archive_tree_close(struct archive_tree **tree); /* does not block */

/* Only to be read.  archive_tree_explain turns an error of such a read into one as above. */
struct lsm_db *archive_tree_db(const struct archive_tree *tree);
NK_MUST_CHECK enum nk_err archive_tree_explain(const struct archive_tree *tree, enum nk_err err,
                                               struct nk_text *reason);

/* Reads all of a table, and compares it with its block checksums. */
NK_MUST_CHECK enum nk_err archive_tree_check(struct archive_tree *tree, const char *file,
                                             struct nk_text *reason);
