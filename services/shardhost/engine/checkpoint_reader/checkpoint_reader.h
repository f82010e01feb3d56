#pragma once

/* Reads a copy of a shard's checkpoint outside a shardhost. The admin process verifies and restores
 * backups through this interface, so this header must not expose the types of the LSM engine or the
 * state machine.
 *
 * A reader may be used by one thread at a time. The functions that return an error block on the
 * file system. Besides its errors, they return NK_CORRUPT if a file fails a checksum, and
 * NK_FORMAT_TOO_NEW if a newer release wrote the file. */

#include "common/base/buf.h"
#include "common/base/text.h"
#include "common/env/fs.h"

struct checkpoint_reader;

/* A user key, an idempotency record (a session), or a chunk of a keyspace. */
struct checkpoint_record {
    struct nk_bytes key;
    struct nk_bytes value;

    /* The remaining time to live, or 0 if the record never expires. */
    uint64_t ttl_ms;
    bool session;

    /* For a session, the hash of the routing key, which determines its shard (see nk_jump_hash). */
    uint64_t key_hash;

    /* Set for a chunk (see RestoredRecord.keyspace), with the number of its keys. */
    bool keyspace;
    size_t keyspace_key_count;
};

/* Opens the checkpoint in `directory`, borrowing `fs` until the reader is closed. Returns
 * NK_CORRUPT unless the checkpoint ends at the log entry `index`. No file is modified. */
enum nk_err checkpoint_reader_open(const struct nk_fs *fs, const char *directory, uint64_t index,
                                   struct checkpoint_reader **out_reader);

/* Frees the reader and sets *reader to NULL. Closing NULL is a no-op. */
void checkpoint_reader_close(struct checkpoint_reader **reader);

/* Reads an entire table and verifies its checksums. Returns NK_OK if `file` is not a table of the
 * checkpoint. */
enum nk_err checkpoint_reader_check(struct checkpoint_reader *reader, const char *file);

/* Starts to iterate over the keys in [start, limit), where an empty key means unbounded. With
 * `whole_shard`, the sessions and the keyspaces follow the keys. May be called only once. */
void checkpoint_reader_select(struct checkpoint_reader *reader, struct nk_bytes start,
                              struct nk_bytes limit, bool whole_shard);

/* Works like checkpoint_reader_select, but selects only the chunks of one keyspace. */
void checkpoint_reader_select_keyspace(struct checkpoint_reader *reader, struct nk_bytes name);

/* Returns whether a recovery or a restore before the checkpoint may have lost keyspaces. */
bool checkpoint_reader_may_lack_keyspaces(const struct checkpoint_reader *reader);

/* Returns the next selected record that is live at `time_ms` or at the checkpoint's log time,
 * whichever is later. The record is valid until the next call. Returns NK_NOT_FOUND at the end. */
enum nk_err checkpoint_reader_next(struct checkpoint_reader *reader, uint64_t time_ms,
                                   struct checkpoint_record *out_record);

/* Checks the invariants of the keyspaces in the tables of a shard's directory, which may belong
 * to a running node. Returns NK_CORRUPT and describes the first violation in `problem`. */
enum nk_err checkpoint_reader_check_keyspaces(const struct nk_fs *fs, const char *directory,
                                              struct nk_text *problem);
