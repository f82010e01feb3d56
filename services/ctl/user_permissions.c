#include "services/ctl/user_permissions.h"

#include "common/registry/users.h"

uint64_t ctl_quota_to_request(uint64_t option_bytes)
{
    return option_bytes == CTL_QUOTA_NOT_GIVEN ? 0 : option_bytes == 0 ? UINT64_MAX : option_bytes;
}

static bool names_prefixes(const struct ctl_permissions *permissions)
{
    return permissions->read.count + permissions->write.count > 0 || permissions->no_read ||
           permissions->no_write;
}

const char *ctl_permissions_check(const struct ctl_permissions *permissions, const char *verb)
{
    bool is_set = strcmp(verb, "set") == 0;
    bool grants = permissions->admin || permissions->is_operator || permissions->keyspace != NULL ||
                  permissions->read.count + permissions->write.count > 0;
    bool revokes = permissions->no_read || permissions->no_write || permissions->no_admin ||
                   permissions->no_operator;
    if (grants && !is_set && strcmp(verb, "add") != 0) {
        return "--read, --write, --keyspace, --operator and --admin apply only to add and set";
    }
    if (revokes && !is_set) {
        return "--no-read, --no-write, --no-operator and --no-admin apply only to set";
    }
    if (permissions->confirms_keyspace && !is_set) {
        return "--confirm-keyspace applies only to set";
    }
    if (permissions->quota_bytes != CTL_QUOTA_NOT_GIVEN && permissions->keyspace == NULL) {
        return "the quota belongs to the keyspace; use keyspace set NAME --quota SIZE";
    }
    if ((permissions->no_read && permissions->read.count > 0) ||
        (permissions->no_write && permissions->write.count > 0) ||
        (permissions->no_admin && permissions->admin) ||
        (permissions->no_operator && permissions->is_operator)) {
        return "an option cannot be combined with its --no- form";
    }
    return is_set && !grants && !revokes && !permissions->confirms_keyspace
               ? "set changes only what its options name; to revoke a permission, use --no-read, "
                 "--no-write, --no-operator or --no-admin; to change a credential, use rotate"
               : NULL;
}

/* Replaces a list of prefixes if an option names it. */
static void change_prefixes(const struct ctl_texts *texts, bool clears,
                            ProtobufCBinaryData *storage, ProtobufCBinaryData **prefixes,
                            size_t *count)
{
    for (size_t i = 0; i < texts->count; i++) {
        storage[i] = (ProtobufCBinaryData){strlen(texts->items[i]), (uint8_t *)texts->items[i]};
    }
    if (texts->count > 0 || clears) {
        *prefixes = storage;
        *count = texts->count;
    }
}

void ctl_permissions_apply(struct ctl_permissions *permissions, Norikv__V1__User *user)
{
    static ProtobufCBinaryData all_keys;
    user->admin = permissions->admin || (user->admin && !permissions->no_admin);
    user->operator_ = permissions->is_operator || (user->operator_ && !permissions->no_operator);
    if (user->keyspace == NULL && permissions->keyspace == NULL) {
        change_prefixes(&permissions->read, permissions->no_read, permissions->reads, &user->read,
                        &user->n_read);
        change_prefixes(&permissions->write, permissions->no_write, permissions->writes,
                        &user->write, &user->n_write);
        return;
    }
    Norikv__V1__KeyspaceAccess *access = &permissions->access;
    if (user->keyspace != NULL) {
        *access = *user->keyspace;
    } else {
        norikv__v1__keyspace_access__init(access);
        access->read = access->write = &all_keys;
        access->n_read = access->n_write = names_prefixes(permissions) ? 0 : 1;
    }
    access->name = permissions->keyspace != NULL ? (char *)permissions->keyspace : access->name;
    access->quota_bytes = ctl_quota_to_request(permissions->quota_bytes);
    change_prefixes(&permissions->read, permissions->no_read, permissions->reads, &access->read,
                    &access->n_read);
    change_prefixes(&permissions->write, permissions->no_write, permissions->writes, &access->write,
                    &access->n_write);
    user->keyspace = access;
}

bool ctl_permissions_change(struct ctl_permissions *permissions, struct ctl_admin *command,
                            Norikv__V1__User *request)
{
    Norikv__V1__ListUsersRequest query = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    const Norikv__V1__ListUsersResponse *list = ctl_admin_call(
        command, "ListUsers", &query.base, &norikv__v1__list_users_response__descriptor);
    if (list == NULL) {
        return false;
    }
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *user = list->users[i];

        /* The default role of anonymous is not a grant, and must not become one. An admin process
         * of 0.12.0 sends no hash for a grant either. */
        bool is_default = strcmp(user->name, NK_USER_ANONYMOUS) == 0 && user->admin &&
                          user->keyspace == NULL && user->permissions_hash == 0;
        if (strcmp(user->name, request->name) == 0 && !is_default) {
            request->admin = user->admin;
            request->operator_ = user->operator_;
            request->read = user->read;
            request->n_read = user->n_read;
            request->write = user->write;
            request->n_write = user->n_write;
            request->keyspace = user->keyspace;
            request->permissions_hash = user->permissions_hash;
        }
    }
    if (request->admin && !permissions->admin && !permissions->no_admin &&
        (names_prefixes(permissions) || permissions->is_operator || permissions->no_operator)) {
        command->exit = ctl_fail(command->name, "the user is an administrator, and would keep all "
                                                "permissions; add --no-admin to restrict it");
        return false;
    }
    request->confirm_keyspace = permissions->confirms_keyspace;
    ctl_permissions_apply(permissions, request);
    return true;
}
