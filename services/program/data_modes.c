/* Restricts an existing data directory to its owner. New files are private from the start, but the
 * directory may have been created by the operator or by a release before 0.13.0, or copied. */

#include "services/program/program.h"

#include <errno.h>
#include <sys/stat.h>

#include "common/base/units.h"

/* Everything that the roles create directly in data_dir. Restricting a directory protects all the
 * files below it. */
static const char *const entries[] = {
    "backups",  "diverged", "fetched",      "lost",        "lsm", "meta",     "raft",
    "raft.new", "registry", "registry.tmp", "replaceable", "run", "salvaged",
};

static void find_foreign_entry(void *ctx, const char *name)
{
    bool known = strcmp(name, "lost+found") == 0;
    for (size_t i = 0; i < NK_COUNT_OF(entries); i++) {
        known |= strcmp(name, entries[i]) == 0;
    }
    *(bool *)ctx |= !known;
}

/* Removes the permissions of the group and of other users. Returns 0 or an errno value. */
static int restrict_to_owner(int directory_fd, const char *name)
{
    struct stat status;
    if (fstatat(directory_fd, name, &status, 0) != 0) {
        return errno == ENOENT ? 0 : errno;
    }
    mode_t shared = S_IRWXG | S_IRWXO;
    return (status.st_mode & shared) == 0 ||
                   fchmodat(directory_fd, name, status.st_mode & ALLPERMS & ~shared, 0) == 0
               ? 0
               : errno;
}

void program_restrict_data_dir(const struct program_base *base)
{
    int root_fd = env_posix_fs_root(base->fs);
    for (size_t i = 0; i < NK_COUNT_OF(entries); i++) {
        int error = restrict_to_owner(root_fd, entries[i]);
        if (error != 0) {
            nk_log_warn(&base->log, base->role, "failed to restrict data to its owner",
                        NK_LOG_TEXT("file", entries[i]), NK_LOG_TEXT("reason", strerror(error)));
        }
    }

    /* The directory itself keeps its mode if it has other uses, as /tmp or a home directory does,
     * or if it belongs to another user, as the root of a Kubernetes volume does. */
    struct nk_fs fs = env_posix_fs(base->fs);
    struct stat status;
    bool has_other_uses = fstat(root_fd, &status) != 0 || (status.st_mode & S_ISVTX) != 0;
    if (nk_fs_list(&fs, "", find_foreign_entry, &has_other_uses) == NK_OK && !has_other_uses) {
        (void)restrict_to_owner(root_fd, ".");
    }
}
