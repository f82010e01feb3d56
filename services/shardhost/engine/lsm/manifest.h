#pragma once

/* The manifest is a log of changes to the set of tables. A change takes effect only after it is
 * durable. FORMAT.md describes the encoding. The file is open only during a call, because a process
 * may have so many databases that their manifests would exhaust its file descriptors.
 *
 * Functions that access the file block, and must be called by one thread at a time. */

#include "services/shardhost/engine/lsm/manifest_state.h"

struct lsm_manifest {
    const struct nk_fs *fs;
    const char *directory;
    struct lsm_fault_box *faults;

    /* The synced length of the file, as recorded in a slot. Zero means that the next install must
     * write a new file. */
    uint64_t length;

    /* The length beyond which the file is rewritten. */
    uint64_t length_limit;
    uint64_t slot_sequence;

    /* The format version in the slots. Only a rewrite changes it. */
    uint32_t format;
};

/* Initializes the manifest of a database. `directory` and `faults` must outlive it. */
void lsm_manifest_init(struct lsm_manifest *manifest, const struct nk_fs *fs, const char *directory,
                       struct lsm_fault_box *faults);

/* Decodes a manifest into an empty state. Sets *out_committed to false if the last records may not
 * have been synced. On NK_CORRUPT or NK_FORMAT_TOO_NEW, *out_offset is the location of the error
 * and the state is invalid. */
enum nk_err lsm_manifest_decode(struct nk_bytes bytes, struct lsm_manifest_state *state,
                                bool *out_committed, uint64_t *out_offset);

/* Reads the manifest into an empty state. Returns NK_NOT_FOUND if the file does not exist. Other
 * errors are recorded in `faults`. */
enum nk_err lsm_manifest_load(struct lsm_manifest *manifest, struct lsm_manifest_state *state,
                              bool *out_committed);

/* Syncs the trailing records after lsm_manifest_load has reported them as uncommitted. The records
 * are rewritten in place, so this works on a full disk. The caller must sync the directory. */
enum nk_err lsm_manifest_sync(struct lsm_manifest *manifest);

/* Encodes a complete manifest file for the given state into `out`, which must be empty. */
void lsm_manifest_encode(const struct lsm_position *position, uint64_t number_next,
                         const struct lsm_version *version, struct nk_buf *out);

/* Replaces the manifest with a new file that contains only the given state. Returns the same errors
 * as lsm_manifest_install. */
enum nk_err lsm_manifest_rewrite(struct lsm_manifest *manifest, const struct lsm_position *position,
                                 uint64_t number_next, const struct lsm_version *version);

/* Appends `edit`, the payload of one record, and syncs it. If the file is due to be rewritten,
 * writes a new file from `position`, `number_next` and `version` instead, which must describe the
 * state after the edit.
 *
 * After NK_NO_SPACE, NK_BUSY or NK_IO, it is unknown whether the edit would survive a crash until a
 * later install succeeds. */
enum nk_err lsm_manifest_install(struct lsm_manifest *manifest, struct nk_bytes edit,
                                 const struct lsm_position *position, uint64_t number_next,
                                 const struct lsm_version *version);

/* ---- Low-level decoding, exported for inspect/ ---- */

#define LSM_SLOT_COUNT         2

/* Each slot occupies its own disk sector. */
#define LSM_SLOT_STRIDE        ((size_t)512)
#define LSM_SLOT_BYTES         ((size_t)32)
#define LSM_RECORDS_AT         (LSM_SLOT_COUNT * LSM_SLOT_STRIDE)
#define LSM_RECORD_HEAD_BYTES  ((size_t)8)
#define LSM_MANIFEST_BYTES_MAX ((uint64_t)(1 * NK_GIB))

struct lsm_slot {
    uint32_t format;
    uint64_t sequence;
    uint64_t length;
};

/* Decodes a slot. May return NK_CORRUPT or NK_FORMAT_TOO_NEW. */
enum nk_err lsm_slot_decode(const uint8_t in[LSM_SLOT_BYTES], struct lsm_slot *out_slot);

/* Finds the newest valid slot in a file. Returns NK_CORRUPT if the file is shorter than
 * LSM_RECORDS_AT bytes, or an error of lsm_slot_decode. */
enum nk_err lsm_slot_newest(struct nk_bytes bytes, struct lsm_slot *out_slot);

/* Decodes the record at `offset`, which must not exceed bytes.size. Returns false if the record is
 * truncated or fails its checksum. */
bool lsm_record_decode(struct nk_bytes bytes, uint64_t offset, struct nk_bytes *out_payload);
