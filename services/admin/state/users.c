#include "services/admin/state/users.h"

#include "common/base/alloc.h"
#include "common/secret/secret.h"
#include "common/registry/users.h"

/* The list is limited because every gateway reads it twice a second. */
#define USERS_MAX       ((size_t)1024)
#define USERS_BYTES_MAX ((size_t)(256 * NK_KIB))
#define PREFIXES_MAX    ((size_t)64)

typedef Norikv__V1__User user_message;
typedef Norikv__Internal__V1__UserList user_list;

static void stamp_user_list(void *value, uint64_t writer)
{
    user_list *list = value;
    list->writer = writer;
    list->serial++;
}

const struct system_record_type users_record_type = {
    .key = NK_USERS_KEY,
    .descriptor = &norikv__internal__v1__user_list__descriptor,
    .stamp = stamp_user_list,
};

user_list *users_stored(const struct admin *admin)
{
    return system_record_value(admin->users);
}

static enum nk_err reject_request(struct nk_text *reason, enum nk_err err, const char *text)
{
    nk_text_add(reason, text);
    return err;
}

static bool is_anonymous(const user_message *user)
{
    return strcmp(user->name, NK_USER_ANONYMOUS) == 0;
}

static struct nk_bytes token_of(const user_message *user)
{
    return nk_bytes_of(user->token_sha256.data, user->token_sha256.len);
}

/* Returns the index of the named user, or the number of users if there is no such user. */
static size_t find_user_index(const user_list *list, const char *name)
{
    size_t at = 0;
    while (at < list->n_users && strcmp(list->users[at]->name, name) != 0) {
        at++;
    }
    return at;
}

static const user_message *find_user(const struct admin *admin, const char *name)
{
    user_list *list = users_stored(admin);
    size_t at = find_user_index(list, name);
    return at < list->n_users ? list->users[at] : NULL;
}

static user_message anonymous(bool is_admin)
{
    user_message user = NORIKV__V1__USER__INIT;
    user.name = (char *)NK_USER_ANONYMOUS;
    user.admin = is_admin;
    return user;
}

static user_message without_token(const user_message *user)
{
    user_message copy = *user;
    copy.token_sha256.len = 0;
    return copy;
}

static enum nk_err encode_user(const user_message *user, struct nk_buf *response)
{
    user_message copy = without_token(user);
    nk_pack(&copy.base, response);
    return NK_OK;
}

static bool prefixes_are_valid(const ProtobufCBinaryData *prefixes, size_t count)
{
    bool valid = count <= PREFIXES_MAX;
    for (size_t i = 0; i < count; i++) {
        valid = valid && prefixes[i].len <= NK_KEY_BYTES_MAX;
    }
    return valid;
}

static enum nk_err validate_user(const user_message *user, struct nk_text *reason)
{
    if (!nk_cluster_node_id_valid(user->name) || strcmp(user->name, NK_USER_ROOT) == 0 ||
        strcmp(user->name, NK_USER_SECRET) == 0) {
        return reject_request(reason, NK_INVALID,
                              "a user name must consist of 1 to 64 letters, digits, dots, "
                              "underscores or hyphens, and must not be root or secret");
    }
    if (!prefixes_are_valid(user->read, user->n_read) ||
        !prefixes_are_valid(user->write, user->n_write)) {
        return reject_request(reason, NK_INVALID,
                              "a user can have at most 64 read prefixes and 64 write prefixes of "
                              "up to 1024 bytes each");
    }
    size_t token_bytes = user->certificate || is_anonymous(user) ? 0 : NK_TOKEN_HASH_BYTES;
    if (user->token_sha256.len != token_bytes || (user->certificate && is_anonymous(user))) {
        return reject_request(reason, NK_INVALID,
                              "a user needs either a certificate or the SHA-256 hash of a token; "
                              "anonymous must have neither");
    }
    return NK_OK;
}

/* Adds a user or replaces the user of the same name. `user` may point into the replaced entry. */
static enum nk_err store_user(struct admin *admin, user_message user, struct nk_buf *response,
                              struct nk_text *reason)
{
    user_list *list = users_stored(admin);
    user.base.n_unknown_fields = 0;
    enum nk_err err = validate_user(&user, reason);
    size_t at = find_user_index(list, user.name);
    size_t bytes = protobuf_c_message_get_packed_size(&user.base);
    for (size_t i = 0; i < list->n_users && err == NK_OK; i++) {
        bytes += i != at ? protobuf_c_message_get_packed_size(&list->users[i]->base) : 0;
        if (i != at && user.token_sha256.len > 0 &&
            nk_bytes_equal(token_of(&user), token_of(list->users[i]))) {
            err = reject_request(reason, NK_EXISTS, "another user already has this token");
        }
    }

    /* Disabling anonymous access must succeed even if the list is full. */
    bool disables_anonymous = is_anonymous(&user) && user.n_read + user.n_write == 0;
    if (err == NK_OK && !disables_anonymous &&
        (bytes > USERS_BYTES_MAX || (at == list->n_users && at >= USERS_MAX))) {
        err = reject_request(reason, NK_CONFLICT,
                             "a cluster can have at most 1024 users with a total size of 256 KiB");
    }
    if (err != NK_OK) {
        return err;
    }
    user_message *copy = message_copy(&user.base);
    if (at < list->n_users) {
        message_free(list->users[at]);
        list->users[at] = copy;
    } else {
        message_append(&list->users, &list->n_users, copy);
    }
    (void)system_record_save(admin->users);
    return encode_user(copy, response);
}

static enum nk_err no_such_user(struct nk_text *reason)
{
    return reject_request(reason, NK_NOT_FOUND, "no such user");
}

enum nk_err users_add(struct admin *admin, const user_message *parameters, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    if (is_anonymous(parameters) ||
        (existing != NULL && !message_equal(&existing->base, &parameters->base))) {
        return reject_request(reason, NK_EXISTS,
                              "user already exists; use \"user set\" to change its permissions or "
                              "\"user rotate\" to replace its token");
    }
    return store_user(admin, *parameters, response, reason);
}

enum nk_err users_set(struct admin *admin, const user_message *parameters, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    if (is_anonymous(parameters) && admin->config->auth.required) {
        return reject_request(reason, NK_CONFLICT,
                              "cannot grant permissions to anonymous because auth.required is set");
    }
    if (existing == NULL && !is_anonymous(parameters)) {
        return no_such_user(reason);
    }
    user_message user = existing != NULL ? *existing : anonymous(false);
    user.admin = parameters->admin;
    user.read = parameters->read;
    user.n_read = parameters->n_read;
    user.write = parameters->write;
    user.n_write = parameters->n_write;
    return store_user(admin, user, response, reason);
}

enum nk_err users_rotate(struct admin *admin, const user_message *parameters,
                         struct nk_buf *response, struct nk_text *reason)
{
    const user_message *existing = find_user(admin, parameters->name);
    if (is_anonymous(parameters)) {
        return reject_request(reason, NK_INVALID, "anonymous has no credentials");
    }
    if (existing == NULL) {
        return no_such_user(reason);
    }
    user_message user = *existing;
    user.certificate = parameters->certificate;
    user.token_sha256 = parameters->token_sha256;
    return store_user(admin, user, response, reason);
}

enum nk_err users_remove(struct admin *admin, const user_message *parameters,
                         struct nk_buf *response, struct nk_text *reason)
{
    user_list *list = users_stored(admin);
    if (is_anonymous(parameters)) {
        return store_user(admin, anonymous(false), response, reason);
    }
    size_t at = find_user_index(list, parameters->name);
    if (at == list->n_users) {
        return no_such_user(reason);
    }
    (void)encode_user(list->users[at], response);
    message_remove(&list->users, &list->n_users, at);
    (void)system_record_save(admin->users);
    return NK_OK;
}

void users_list(const struct admin *admin, struct nk_buf *response)
{
    user_list *list = users_stored(admin);
    bool required = admin->config->auth.required;
    user_message *users = nk_alloc((list->n_users + 1) * sizeof *users);
    Norikv__V1__ListUsersResponse listing = NORIKV__V1__LIST_USERS_RESPONSE__INIT;
    listing.users = nk_alloc((list->n_users + 1) * sizeof *listing.users);
    users[listing.n_users++] = anonymous(!required);
    for (size_t i = 0; i < list->n_users; i++) {
        if (!is_anonymous(list->users[i])) {
            users[listing.n_users++] = without_token(list->users[i]);
        } else if (!required) {
            users[0] = *list->users[i];
        }
    }
    for (size_t i = 0; i < listing.n_users; i++) {
        listing.users[i] = &users[i];
    }
    nk_pack(&listing.base, response);
    nk_free(listing.users);
    nk_free(users);
}

void users_restore(struct admin *admin, const user_message *user)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct nk_buf response = {0};
    if (find_user(admin, user->name) == NULL) {
        (void)!store_user(admin, *user, &response, &ignored);
    }
    nk_buf_deinit(&response);
}
