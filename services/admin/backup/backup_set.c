#include "services/admin/backup/backup_set.h"

#include <time.h>

#include "common/base/alloc.h"
#include "common/service/copy_string.h"
#include "services/admin/state/messages.h"

backup_set *backup_set_new(const struct archive *archive)
{
    backup_set set = NORIKV__INTERNAL__V1__BACKUP_SET__INIT;
    set.directory = (char *)archive->cluster_id;
    return message_copy(&set.base);
}

static const char *format_id(const backup_set *set, uint64_t entry, char out[ARCHIVE_NAME_SIZE])
{
    struct archive archive = {0};
    nk_copy_string(archive.cluster_id, sizeof archive.cluster_id, set->directory);
    archive_backup_id(&archive, (entry & UINT32_MAX) * NK_MS_PER_SEC, entry >> 32, out);
    return out;
}

/* Returns false if no entry of this set stands for `id`. */
static bool encode_id(const backup_set *set, const char *id, uint64_t *out_entry)
{
    struct tm time = {0};
    if (strptime(id, "%Y%m%d-%H%M%S", &time) == NULL) {
        return false;
    }
    *out_entry = archive_operation_of(id) << 32 | (uint32_t)timegm(&time);
    char decoded[ARCHIVE_NAME_SIZE];
    return strcmp(format_id(set, *out_entry, decoded), id) == 0;
}

/* Sets *out_index to the position at which `entry` is or belongs, and returns whether it is
 * there. */
static bool find_entry(const backup_set *set, uint64_t entry, size_t *out_index)
{
    size_t low = 0;
    size_t high = set->n_entries;
    while (low < high) {
        size_t middle = (low + high) / 2;
        low = set->entries[middle] < entry ? middle + 1 : low;
        high = set->entries[middle] < entry ? high : middle;
    }
    *out_index = low;
    return low < set->n_entries && set->entries[low] == entry;
}

static bool find_backup(const backup_set *set, const char *id, size_t *out_index)
{
    uint64_t entry;
    return set != NULL && encode_id(set, id, &entry) && find_entry(set, entry, out_index);
}

static void remove_entry(backup_set *set, size_t index)
{
    memmove(set->entries + index, set->entries + index + 1,
            (--set->n_entries - index) * sizeof *set->entries);
}

void backup_set_add(backup_set *set, const char *id)
{
    uint64_t entry;
    size_t index;
    if (!encode_id(set, id, &entry)) {
        set->forgotten_through = nk_max_u64(set->forgotten_through, archive_operation_of(id));
        return;
    }
    if (find_entry(set, entry, &index)) {
        return;
    }
    set->entries = nk_realloc(set->entries, (set->n_entries + 1) * sizeof *set->entries);
    memmove(set->entries + index + 1, set->entries + index,
            (set->n_entries++ - index) * sizeof *set->entries);
    set->entries[index] = entry;
    if (set->n_entries > BACKUP_SET_MAX) {
        set->forgotten_through = nk_max_u64(set->forgotten_through, set->entries[0] >> 32);
        remove_entry(set, 0);
    }
}

bool backup_set_remove(backup_set *set, const char *id)
{
    size_t index;
    bool found = find_backup(set, id, &index);
    if (found) {
        remove_entry(set, index);
    }
    return found;
}

bool backup_set_contains(const backup_set *set, const char *id)
{
    size_t index;
    return find_backup(set, id, &index);
}

size_t backup_set_count(const backup_set *set)
{
    return set != NULL ? set->n_entries : 0;
}

const char *backup_set_id(const backup_set *set, size_t index, char out[ARCHIVE_NAME_SIZE])
{
    return format_id(set, set->entries[index], out);
}
