#pragma once

/* Recovers the log when it is opened. Private to raftlog. */

#include "services/shardhost/engine/raftlog/buffer.h"
#include "services/shardhost/engine/raftlog/segment_index.h"
#include "services/shardhost/engine/raftlog/files.h"

/* Passes every record to `visit` and builds the segment index. On success, the newest segment is
 * open for writing, and *out_end is the position of the next record. */
enum nk_err raftlog_recover(struct raftlog_files *files,
                            struct raftlog_segment_index *segment_index,
                            void (*visit)(void *visitor, const struct raftlog_record *record),
                            void *visitor, struct raftlog_end *out_end);
