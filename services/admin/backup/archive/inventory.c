/* Compares the objects that manifests reference with the objects that the target has. Backups share
 * objects, so a lifecycle rule that expires or archives old objects also affects the newest
 * backup. */

#include "services/admin/backup/archive/archive.h"

#include <stdio.h>

#include "names.h"

/* The number of size classes. Each class covers one power of two. */
#define SIZE_CLASS_COUNT ((size_t)21)
static_assert(ARCHIVE_OBJECT_BYTES == (size_t)1 << (SIZE_CLASS_COUNT - 1));

struct sample {
    char name[ARCHIVE_NAME_SIZE];
    uint64_t size;
};

/* The result of one listing of the objects. */
struct inventory {
    const struct archive *archive;

    /* The sets of the names of the objects that can be read, and of those that may be archived. */
    struct nk_map online;
    struct nk_map doubtful;

    /* Set if the listing reports sizes. Only such a target has lifecycle rules and locks. */
    bool has_lifetimes;

    /* Samples of the objects that `catalog` references. A sample has an empty name if there is no
     * such object or `catalog` is NULL. The samples are the smallest and the largest online object
     * of each size class, and one object that may be archived. They can miss a rule, so they serve
     * only to warn the operator early. */
    const struct archive_catalog *catalog;
    struct sample smallest[SIZE_CLASS_COUNT];
    struct sample largest[SIZE_CLASS_COUNT];
    struct sample doubtful_sample;
};

static bool contains(const struct nk_map *set, const char *name)
{
    return nk_map_get(set, nk_bytes_of_string(name)) != NULL;
}

static void set_sample(struct sample *sample, const struct nk_target_entry *entry)
{
    (void)snprintf(sample->name, sizeof sample->name, "%s", entry->name);
    sample->size = entry->size;
}

static void add_listed_object(void *visitor, const struct nk_target_entry *entry)
{
    struct inventory *inventory = visitor;
    (void)nk_map_put(entry->may_be_archived ? &inventory->doubtful : &inventory->online,
                     nk_bytes_of_string(entry->name), inventory);
    inventory->has_lifetimes |= entry->size > 0;
    if (inventory->catalog == NULL || !contains(&inventory->catalog->objects, entry->name)) {
        return;
    }
    if (entry->may_be_archived) {
        set_sample(&inventory->doubtful_sample, entry);
        return;
    }
    if (entry->size == 0) {
        return;
    }
    size_t size_class =
        nk_min_size((size_t)(63 - __builtin_clzll(entry->size)), SIZE_CLASS_COUNT - 1);
    struct sample *smallest = &inventory->smallest[size_class];
    struct sample *largest = &inventory->largest[size_class];
    if (smallest->size == 0 || entry->size < smallest->size) {
        set_sample(smallest, entry);
    }
    if (entry->size > largest->size) {
        set_sample(largest, entry);
    }
}

/* The caller must call inventory_deinit even after an error. */
static enum nk_err inventory_read(const struct archive *archive,
                                  const struct archive_catalog *catalog,
                                  struct inventory *inventory, struct nk_text *reason)
{
    *inventory = (struct inventory){.archive = archive, .catalog = catalog};
    nk_map_init(&inventory->online);
    nk_map_init(&inventory->doubtful);
    char path[ARCHIVE_PATH_SIZE];
    const struct nk_target *target = archive->target;
    return target->ops->list(target->ctx, archive_path(archive, ARCHIVE_OBJECTS, "", path),
                             add_listed_object, inventory, reason);
}

static void inventory_deinit(struct inventory *inventory)
{
    nk_map_deinit(&inventory->online);
    nk_map_deinit(&inventory->doubtful);
}

/* Returns NK_OK, NK_NOT_FOUND or NK_AWAITING_RESTORE, or an error of the target. */
static enum nk_err inventory_find(struct inventory *inventory, const char *name,
                                  struct nk_text *reason)
{
    if (contains(&inventory->online, name)) {
        return NK_OK;
    }
    struct archive_lifetime lifetime;
    enum nk_err err = archive_object_find(inventory->archive, name, &lifetime, reason);
    if (err == NK_OK) {
        (void)nk_map_put(&inventory->online, nk_bytes_of_string(name), inventory);
    }
    return err;
}

static enum nk_err look_up_sample(const struct inventory *inventory, const struct sample *sample,
                                  struct archive_lifecycle *lifecycle, struct nk_text *reason)
{
    if (sample->name[0] == '\0') {
        return NK_OK;
    }
    struct archive_lifetime lifetime;
    enum nk_err err = archive_object_find(inventory->archive, sample->name, &lifetime, reason);
    lifecycle->expires |= lifetime.expires_ms != 0;
    lifecycle->archives |= err == NK_AWAITING_RESTORE;
    return err == NK_NOT_FOUND || err == NK_AWAITING_RESTORE ? NK_OK : err;
}

/* Adds the rules that affect the samples to *lifecycle. */
static enum nk_err find_rules(const struct inventory *inventory,
                              struct archive_lifecycle *lifecycle, struct nk_text *reason)
{
    enum nk_err err = look_up_sample(inventory, &inventory->doubtful_sample, lifecycle, reason);
    for (size_t i = 0; i < SIZE_CLASS_COUNT && err == NK_OK && !lifecycle->expires; i++) {
        err = look_up_sample(inventory, &inventory->smallest[i], lifecycle, reason);
        if (err == NK_OK && inventory->largest[i].size > inventory->smallest[i].size) {
            err = look_up_sample(inventory, &inventory->largest[i], lifecycle, reason);
        }
    }
    return err;
}

/* ---- Reuse ---- */

static void add_reusable_object(struct archive_catalog *catalog,
                                const struct archive_object *object, enum archive_reuse reuse,
                                struct nk_map *reusable)
{
    struct archive_reusable_object *reusable_object =
        nk_arena_alloc(&catalog->arena, sizeof *reusable_object);
    *reusable_object = (struct archive_reusable_object){.object = *object, .reuse = reuse};
    (void)nk_map_put(reusable, nk_bytes_of(object->hash, sizeof object->hash), reusable_object);
}

/* If all objects expire, every object of an earlier backup expires before those that the new backup
 * writes, so none is reused. */
enum nk_err archive_read_reusable_objects(const struct archive *archive,
                                          struct archive_catalog *catalog, uint64_t operation,
                                          struct archive_lifecycle *lifecycle,
                                          struct nk_map *out_reusable, struct nk_text *reason)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&catalog->objects, &position)) != NULL) {
        add_reusable_object(catalog, entry->value, ARCHIVE_REUSE_NEVER, out_reusable);
    }
    struct inventory inventory;
    enum nk_err err = inventory_read(archive, catalog, &inventory, reason);
    if (err == NK_OK) {
        struct archive_lifecycle found = {0};
        err = look_up_sample(&inventory, &inventory.doubtful_sample, &found, reason);
        lifecycle->archives |= found.archives;
    }
    position = 0;
    while ((entry = nk_map_next(&inventory.online, &position)) != NULL) {
        char name[ARCHIVE_NAME_SIZE];
        (void)snprintf(name, sizeof name, "%.*s", (int)entry->key_size, (const char *)entry->key);
        struct archive_object object = {0};
        if (archive_object_parse(name, &object) &&
            (object.operation == operation ||
             (!lifecycle->expires && contains(&catalog->objects, name))) &&
            !contains(&catalog->corrupt, name) && !contains(&catalog->archived, name)) {
            bool needs_lookup = inventory.has_lifetimes && object.operation != operation;
            add_reusable_object(catalog, &object,
                                needs_lookup ? ARCHIVE_REUSE_AFTER_LOOKUP : ARCHIVE_REUSE_ALLOWED,
                                out_reusable);
        }
    }
    inventory_deinit(&inventory);
    return err;
}

/* A lock starts with the upload, so a reused object is always locked for less time than a new one.
 * Requiring half of the period causes two full copies per period. */
enum nk_err archive_check_reuse(const struct archive *archive,
                                const struct archive_lifetime *upload,
                                struct archive_reusable_object *reusable, struct nk_text *reason)
{
    if (reusable->reuse != ARCHIVE_REUSE_AFTER_LOOKUP) {
        return NK_OK;
    }
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(&reusable->object, name);
    struct archive_lifetime lifetime;
    enum nk_err err = archive_object_find(archive, name, &lifetime, reason);
    reusable->expires = lifetime.expires_ms != 0;
    reusable->reuse =
        err == NK_OK && !reusable->expires && lifetime.locked_for_ms >= upload->locked_for_ms / 2
            ? ARCHIVE_REUSE_ALLOWED
            : ARCHIVE_REUSE_NEVER;
    return err == NK_NOT_FOUND || err == NK_AWAITING_RESTORE ? NK_OK : err;
}

/* ---- Missing and archived objects ---- */

struct existence_check {
    struct inventory inventory;
    enum nk_err err;
    struct nk_text *reason;
};

static void check_object_exists(void *visitor, uint32_t, const struct archive_object *object)
{
    struct existence_check *check = visitor;
    if (check->err != NK_OK) {
        return;
    }
    char name[ARCHIVE_NAME_SIZE];
    archive_object_name(object, name);
    check->err = inventory_find(&check->inventory, name, check->reason);
    if (check->err == NK_NOT_FOUND || check->err == NK_AWAITING_RESTORE) {
        char path[ARCHIVE_PATH_SIZE];
        nk_text_printf(check->reason, "%s is %s",
                       archive_path(check->inventory.archive, ARCHIVE_OBJECTS, name, path),
                       check->err == NK_NOT_FOUND ? "missing" : "in an archive storage class");
    }
}

enum nk_err archive_check_objects_exist(const struct archive *archive,
                                        const Norikv__Internal__V1__Manifest *manifest,
                                        struct nk_text *reason)
{
    struct existence_check check = {.reason = reason};
    check.err = inventory_read(archive, NULL, &check.inventory, reason);
    archive_manifest_visit(manifest, check_object_exists, &check);
    inventory_deinit(&check.inventory);
    return check.err;
}

enum nk_err archive_confirm_missing(const struct archive *archive, const char *name,
                                    struct nk_text *reason)
{
    struct nk_buf ids = {0};
    enum nk_err err = archive_list_backups(archive, &ids, reason);
    if (err == NK_OK && ids.size == 0) {
        nk_text_printf(reason, "the backups have disappeared from the target %s",
                       archive->target->name);
        err = NK_IO;
    }
    nk_buf_deinit(&ids);
    struct archive_lifetime lifetime;
    return err == NK_OK ? archive_object_find(archive, name, &lifetime, reason) : err;
}

static enum nk_err survey_object(struct inventory *inventory, const char *name,
                                 struct archive_survey *survey, struct nk_text *reason)
{
    const struct archive_catalog *catalog = inventory->catalog;
    if (contains(&catalog->corrupt, name)) {
        return NK_OK;
    }
    if (contains(&catalog->archived, name) && contains(&inventory->doubtful, name)) {
        survey->lifecycle.archives = true;
        return NK_OK;
    }
    enum nk_err err = inventory_find(inventory, name, reason);
    err = err == NK_NOT_FOUND ? archive_confirm_missing(inventory->archive, name, reason) : err;
    if (err != NK_NOT_FOUND && err != NK_AWAITING_RESTORE) {
        return err;
    }
    survey->marked = true;
    survey->lifecycle.archives |= err == NK_AWAITING_RESTORE;
    return archive_object_mark(inventory->archive, name,
                               err == NK_NOT_FOUND ? ARCHIVE_MARK_CORRUPT : ARCHIVE_MARK_ARCHIVED,
                               true, reason);
}

enum nk_err archive_survey(const struct archive *archive, const struct archive_catalog *catalog,
                           struct archive_survey *out_survey, struct nk_text *reason)
{
    *out_survey = (struct archive_survey){0};
    struct inventory inventory;
    enum nk_err err = inventory_read(archive, catalog, &inventory, reason);
    err = err == NK_OK ? find_rules(&inventory, &out_survey->lifecycle, reason) : err;
    size_t position = 0;
    const struct nk_map_entry *entry;
    while (err == NK_OK && (entry = nk_map_next(&catalog->objects, &position)) != NULL) {
        char name[ARCHIVE_NAME_SIZE];
        archive_object_name(entry->value, name);
        err = survey_object(&inventory, name, out_survey, reason);
    }
    inventory_deinit(&inventory);
    return err;
}
