#pragma once

/* All interfaces through which a role performs I/O. In production they come from env_posix and
 * env_zmq, and in the simulator from tests/sim. The role borrows the struct from init to deinit. */

#include "common/env/clock.h"
#include "common/env/detached.h"
#include "common/env/fs.h"
#include "common/env/log.h"
#include "common/env/meta.h"
#include "common/env/meter.h"
#include "common/env/net.h"
#include "common/env/target.h"
#include "common/env/udp.h"
#include "common/env/worker.h"

struct nk_env {
    struct nk_clock clock;

    /* The file system rooted at data_dir. */
    struct nk_fs fs;
    struct nk_net net;

    /* Available only in the gossip process and in processes that search for a remote gossip
     * process. Otherwise, `ops` is NULL. */
    struct nk_udp udp;
    struct nk_worker worker;
    struct nk_detached detached;
    struct nk_log log;
    struct nk_meta meta;

    /* Available only in the admin process, and only if backup.target is set. Otherwise, `ops` is
     * NULL, and only `keys` may be set. */
    struct nk_target target;

    /* In production, the seed differs on every start. */
    uint64_t random_seed;

    /* The number of files that the role may open, or 0 if it is unknown. */
    uint64_t open_files_max;

    /* Returns the size of the largest packet that this machine can send to another machine, or 0 if
     * it is unknown. The call does not block, and the result may be several seconds old. The
     * pointer may be NULL. */
    size_t (*packet_bytes_max)(void);
};
