#include "services/admin/state/users.h"

#include "common/base/alloc.h"
#include "common/secret/secret.h"
#include "common/service/users.h"

/* Each gateway reads all of them twice a second. */
#define USERS_MAX       ((size_t)1024)
#define USERS_BYTES_MAX ((size_t)(256 * NK_KIB))
#define PREFIXES_MAX    ((size_t)64)

typedef Norikv__V1__User user_message;

static enum nk_err refuse(struct nk_text *reason, enum nk_err err, const char *text)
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

/* n_users: there is none. */
static size_t place_of(struct user_list list, const char *name)
{
    size_t at = 0;
    while (at < *list.count && strcmp((*list.items)[at]->name, name) != 0) {
        at++;
    }
    return at;
}

static const user_message *find(const struct admin *admin, const char *name)
{
    struct user_list list = user_store_list(admin->users);
    size_t at = place_of(list, name);
    return at < *list.count ? (*list.items)[at] : NULL;
}

static user_message anonymous(bool is_admin)
{
    user_message user = NORIKV__V1__USER__INIT;
    user.name = (char *)NK_USER_ANONYMOUS;
    user.admin = is_admin;
    return user;
}

static user_message shown(const user_message *user)
{
    user_message copy = *user;
    copy.token_sha256.len = 0;
    return copy;
}

static enum nk_err respond(const user_message *user, struct nk_buf *response)
{
    user_message copy = shown(user);
    nk_pack(&copy.base, response);
    return NK_OK;
}

static bool prefixes_fit(const ProtobufCBinaryData *prefixes, size_t count)
{
    bool fit = count <= PREFIXES_MAX;
    for (size_t i = 0; i < count; i++) {
        fit = fit && prefixes[i].len <= NK_KEY_BYTES_MAX;
    }
    return fit;
}

static enum nk_err check(const user_message *user, struct nk_text *reason)
{
    if (!nk_cluster_node_id_valid(user->name) || strcmp(user->name, NK_USER_ROOT) == 0 ||
        strcmp(user->name, NK_USER_SECRET) == 0) {
        return refuse(
            reason, NK_INVALID,
            "a name has 1 to 64 of A-Z, a-z, 0-9, dot, _ and -, and is not root or secret");
    }
    if (!prefixes_fit(user->read, user->n_read) || !prefixes_fit(user->write, user->n_write)) {
        return refuse(reason, NK_INVALID,
                      "a user has at most 64 prefixes of 1024 bytes to read, and as many to write");
    }
    size_t token_bytes = user->certificate || is_anonymous(user) ? 0 : NK_TOKEN_HASH_BYTES;
    if (user->token_sha256.len != token_bytes || (user->certificate && is_anonymous(user))) {
        return refuse(reason, NK_INVALID,
                      "a user has a certificate or the SHA-256 of a token; anonymous has neither");
    }
    return NK_OK;
}

/* Adds it, or replaces the one of that name, into which it may point. */
static enum nk_err store(struct admin *admin, user_message user, struct nk_buf *response,
                         struct nk_text *reason)
{
    struct user_list list = user_store_list(admin->users);
    user.base.n_unknown_fields = 0;
    enum nk_err err = check(&user, reason);
    size_t at = place_of(list, user.name);
    size_t bytes = protobuf_c_message_get_packed_size(&user.base);
    for (size_t i = 0; i < *list.count && err == NK_OK; i++) {
        bytes += i != at ? protobuf_c_message_get_packed_size(&(*list.items)[i]->base) : 0;
        if (i != at && user.token_sha256.len > 0 &&
            nk_bytes_equal(token_of(&user), token_of((*list.items)[i]))) {
            err = refuse(reason, NK_EXISTS, "another user has this token");
        }
    }
    bool closes = is_anonymous(&user) && user.n_read + user.n_write == 0; /* that always fits */
    if (err == NK_OK && !closes &&
        (bytes > USERS_BYTES_MAX || (at == *list.count && at >= USERS_MAX))) {
        err = refuse(reason, NK_CONFLICT, "a cluster has at most 1024 users, and 256 KiB of them");
    }
    if (err != NK_OK) {
        return err;
    }
    user_message *copy = message_copy(&user.base);
    if (at < *list.count) {
        message_free((*list.items)[at]);
        (*list.items)[at] = copy;
    } else {
        message_append(list.items, list.count, copy);
    }
    (void)system_record_save(user_store_record(admin->users));
    return respond(copy, response);
}

static enum nk_err no_such_user(struct nk_text *reason)
{
    return refuse(reason, NK_NOT_FOUND, "there is no such user");
}

enum nk_err users_add(struct admin *admin, const user_message *asked, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *former = find(admin, asked->name);
    if (is_anonymous(asked) || (former != NULL && !message_equal(&former->base, &asked->base))) {
        return refuse(
            reason, NK_EXISTS,
            "there is a user of this name already; set changes its rights, rotate its token");
    }
    return store(admin, *asked, response, reason);
}

enum nk_err users_set(struct admin *admin, const user_message *asked, struct nk_buf *response,
                      struct nk_text *reason)
{
    const user_message *former = find(admin, asked->name);
    if (is_anonymous(asked) && admin->config->auth.required) {
        return refuse(reason, NK_CONFLICT, "auth.required is set, so anonymous can have no rights");
    }
    if (former == NULL && !is_anonymous(asked)) {
        return no_such_user(reason);
    }
    user_message user = former != NULL ? *former : anonymous(false);
    user.admin = asked->admin;
    user.read = asked->read;
    user.n_read = asked->n_read;
    user.write = asked->write;
    user.n_write = asked->n_write;
    return store(admin, user, response, reason);
}

enum nk_err users_rotate(struct admin *admin, const user_message *asked, struct nk_buf *response,
                         struct nk_text *reason)
{
    const user_message *former = find(admin, asked->name);
    if (is_anonymous(asked)) {
        return refuse(reason, NK_INVALID, "anonymous has no credentials");
    }
    if (former == NULL) {
        return no_such_user(reason);
    }
    user_message user = *former;
    user.certificate = asked->certificate;
    user.token_sha256 = asked->token_sha256;
    return store(admin, user, response, reason);
}

enum nk_err users_remove(struct admin *admin, const user_message *asked, struct nk_buf *response,
                         struct nk_text *reason)
{
    struct user_list list = user_store_list(admin->users);
    if (is_anonymous(asked)) {
        return store(admin, anonymous(false), response, reason);
    }
    size_t at = place_of(list, asked->name);
    if (at == *list.count) {
        return no_such_user(reason);
    }
    (void)respond((*list.items)[at], response);
    message_remove(list.items, list.count, at);
    (void)system_record_save(user_store_record(admin->users));
    return NK_OK;
}

void users_list(const struct admin *admin, struct nk_buf *response)
{
    struct user_list list = user_store_list(admin->users);
    bool required = admin->config->auth.required;
    user_message *users = nk_alloc((*list.count + 1) * sizeof *users);
    Norikv__V1__ListUsersResponse listing = NORIKV__V1__LIST_USERS_RESPONSE__INIT;
    listing.users = nk_alloc((*list.count + 1) * sizeof *listing.users);
    users[listing.n_users++] = anonymous(!required);
    for (size_t i = 0; i < *list.count; i++) {
        if (!is_anonymous((*list.items)[i])) {
            users[listing.n_users++] = shown((*list.items)[i]);
        } else if (!required) {
            users[0] = *(*list.items)[i];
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
    if (find(admin, user->name) == NULL) {
        (void)!store(admin, *user, &response, &ignored);
    }
    nk_buf_deinit(&response);
}
