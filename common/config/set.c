/* Assigns values to keys. An invalid value is recorded, and config_check reports it unless a later
 * source overrides the key. */

#include "settings.h"

#include "common/base/assert.h"
#include "common/base/user_text.h"

#include "value.h"

static enum nk_err set_invalid(struct nk_settings *settings, size_t key,
                               const struct config_origin *origin, struct nk_bytes value,
                               struct nk_config_error *error);
static enum nk_err record_origin(struct nk_settings *settings, size_t key,
                                 const struct config_origin *origin, struct nk_config_error *error);

/* Returns the reason why `path` probably names another file than the user intended, or NULL. Such a
 * path is not corrected, because a directory with the literal name may already contain data. */
static const char *find_path_mistake(struct nk_bytes path)
{
    if (nk_config_path_is_unexpanded(path)) {
        return NK_CONFIG_UNEXPANDED_PATH_TEXT;
    }
    bool is_quoted = path.size > 0 && (path.data[0] == '"' || path.data[0] == '\'');
    if (is_quoted || nk_user_text_trim(path).size != path.size) {
        return "has white space or quotes around it; remove them, or write ./NAME/ if they are "
               "part of a directory's name";
    }
    return NULL;
}

enum nk_err config_set(struct nk_settings *settings, size_t key, const struct config_origin *origin,
                       struct nk_bytes text, struct nk_config_error *error)
{
    const struct config_key *row = config_key_at(key);
    if (config_type_is_list(row->type)) {
        struct nk_bytes items[NK_CONFIG_LIST_MAX];
        size_t item_count;
        if (!config_list_split(text, items, &item_count)) {
            return set_invalid(settings, key, origin, text, error);
        }
        return config_set_list(settings, key, origin, items, item_count, error);
    }
    bool is_path = row->type == CONFIG_PATH || row->type == CONFIG_PATH_OR_URL;
    const char *mistake = is_path ? find_path_mistake(text) : NULL;
    if (mistake != NULL) {
        struct nk_config_error rejection;
        (void)config_mistaken_path(&rejection, origin, row, text, mistake);
        return config_set_invalid(settings, key, origin, &rejection, error);
    }
    if (!config_value_parse(row, text, &settings->arena, &settings->values)) {
        return set_invalid(settings, key, origin, text, error);
    }
    return record_origin(settings, key, origin, error);
}

enum nk_err config_set_list(struct nk_settings *settings, size_t key,
                            const struct config_origin *origin, const struct nk_bytes *items,
                            size_t item_count, struct nk_config_error *error)
{
    const struct config_key *row = config_key_at(key);
    for (size_t i = 0; i < item_count; i++) {
        if (!config_item_valid(row, items[i])) {
            return set_invalid(settings, key, origin, items[i], error);
        }
    }
    config_list_set(row, items, item_count, &settings->arena, &settings->values);
    return record_origin(settings, key, origin, error);
}

static enum nk_err set_invalid(struct nk_settings *settings, size_t key,
                               const struct config_origin *origin, struct nk_bytes value,
                               struct nk_config_error *error)
{
    struct nk_config_error rejection;
    enum nk_err err = config_invalid_value(&rejection, origin, config_key_at(key), value);
    NK_ASSERT(err == NK_INVALID);
    return config_set_invalid(settings, key, origin, &rejection, error);
}

enum nk_err config_set_invalid(struct nk_settings *settings, size_t key,
                               const struct config_origin *origin,
                               const struct nk_config_error *rejection,
                               struct nk_config_error *error)
{
    enum nk_err err = record_origin(settings, key, origin, error);
    if (err == NK_OK) {
        settings->rejections[key] =
            config_copy_text(&settings->arena, nk_bytes_of_string(rejection->text));
    }
    return err;
}

static enum nk_err record_origin(struct nk_settings *settings, size_t key,
                                 const struct config_origin *origin, struct nk_config_error *error)
{
    struct config_origin *recorded = &settings->origins[key];
    NK_ASSERT(recorded->source <= origin->source);
    if (recorded->source == origin->source) {
        return config_duplicate_key(error, origin, config_key_at(key)->name, recorded);
    }
    *recorded = *origin;
    settings->rejections[key] = NULL;
    recorded->name = config_copy_text(&settings->arena, nk_bytes_of_string(origin->name));
    return NK_OK;
}
