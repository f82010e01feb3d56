/* One process per role and data.
 *
 * The lock of a role is on each directory that the role writes.  A second process is refused
 * whatever happened to data_dir/run, which may be cleared or be a tmpfs of each container, and by
 * whatever path it reaches the directory.
 *
 * run/<role>.lock is locked as well, and first: release 0.1.0 has only this lock, and it tells the
 * number of the process for the message.  Where run/ was cleared under a server of 0.1.0, its lock
 * on LMDB's lock.mdb is still there. */

#include "services/program/program.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define DIRECTORIES_MAX 3
#define NAME_BYTES_MAX  64

static const struct {
    const char *role;
    const char *written[DIRECTORIES_MAX]; /* "": data_dir itself */
} roles[] = {
    {"server", {""}},
    {"shardhost", {"raft", "lsm", "meta/shardhost"}},
    {"gossip", {"meta/gossip"}},
    {"admin", {"meta/admin"}},
    {"gateway", {"meta/gateway"}},
};

struct program_lock {
    struct env_posix_lock *run_file;
    struct env_posix_lock *directories[DIRECTORIES_MAX];
};

static enum nk_err make_directory(struct env_posix_fs *fs, const char *name,
                                  struct nk_text *reason);
static enum nk_err lock_directory(struct env_posix_fs *fs, const char *name,
                                  struct env_posix_lock **out_lock, struct nk_text *reason);

enum nk_err program_lock(struct env_posix_fs *fs, const char *role, struct program_lock **out_lock,
                         struct nk_text *reason)
{
    size_t row = 0;
    while (strcmp(roles[row].role, role) != 0) {
        row++;
        NK_ASSERT(row < NK_COUNT_OF(roles));
    }
    struct program_lock *lock = nk_alloc_zero(1, sizeof *lock);
    char name[NAME_BYTES_MAX];
    (void)snprintf(name, sizeof name, "run/%s.lock", role);
    enum nk_err err = env_posix_lock(fs, name, &lock->run_file, reason);
    for (size_t i = 0; i < DIRECTORIES_MAX && err == NK_OK; i++) {
        if (roles[row].written[i] != NULL) {
            err = lock_directory(fs, roles[row].written[i], &lock->directories[i], reason);
        }
    }
    if (err != NK_OK) {
        program_unlock(&lock);
        return err;
    }
    *out_lock = lock;
    return NK_OK;
}

void program_unlock(struct program_lock **lock_p)
{
    if (lock_p == NULL || *lock_p == NULL) {
        return;
    }
    struct program_lock *lock = *lock_p;
    for (size_t i = 0; i < DIRECTORIES_MAX; i++) {
        env_posix_unlock(&lock->directories[i]);
    }
    env_posix_unlock(&lock->run_file);
    nk_free(lock);
    *lock_p = NULL;
}

static enum nk_err lock_directory(struct env_posix_fs *fs, const char *name,
                                  struct env_posix_lock **out_lock, struct nk_text *reason)
{
    static const char meta[] = "meta";
    bool is_meta = strncmp(name, meta, sizeof meta - 1) == 0;
    enum nk_err err = is_meta ? make_directory(fs, meta, reason) : NK_OK;
    if (err == NK_OK && name[0] != '\0') {
        err = make_directory(fs, name, reason);
    }
    if (err == NK_OK) {
        err = env_posix_lock_directory(fs, name, out_lock, reason);
    }
    if (err == NK_OK && is_meta) {
        char lock_name[NAME_BYTES_MAX];
        (void)snprintf(lock_name, sizeof lock_name, "%s/lock.mdb", name);
        err = env_posix_check_unlocked(fs, lock_name, reason);
    }
    return err;
}

/* The parent is synced also if the directory is there: the process that made it may have been
 * killed before it could do so. */
static enum nk_err make_directory(struct env_posix_fs *fs, const char *name, struct nk_text *reason)
{
    struct nk_fs files = env_posix_fs(fs);
    char parent[NAME_BYTES_MAX] = "";
    const char *slash = strrchr(name, '/');
    if (slash != NULL) {
        memcpy(parent, name, (size_t)(slash - name));
    }
    enum nk_err err = nk_fs_mkdir(&files, name);
    if (err == NK_OK || err == NK_CONFLICT) {
        err = nk_fs_sync_dir(&files, parent);
    }
    if (err != NK_OK) {
        env_posix_fs_last_fault(fs, reason);
    }
    return err;
}
