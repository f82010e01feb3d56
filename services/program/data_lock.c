/* Ensures that only one process per role uses a data directory.
 *
 * A role locks every directory that it writes. This excludes a second process even if data_dir/run
 * has been deleted or is private to a container, and regardless of the path that leads to the data.
 * run/<role>.lock is locked first, because it records the holder's PID for the error message. */

#include "services/program/program.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#define DIRECTORIES_MAX 3
#define NAME_BYTES_MAX  64

static const struct {
    const char *role;

    /* The directories that the role writes. The empty string means data_dir itself. */
    const char *directories[DIRECTORIES_MAX];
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
        if (roles[row].directories[i] != NULL) {
            err = lock_directory(fs, roles[row].directories[i], &lock->directories[i], reason);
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
    return err;
}

/* Creates a directory if necessary. The parent is synced even if the directory exists, because the
 * process that created it may have been killed before syncing. */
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
