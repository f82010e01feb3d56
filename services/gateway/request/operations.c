#include "services/gateway/request/operations.h"

#include "common/base/assert.h"

#define DEFINE_ROW(id, permission_name, retry_name, handler_name, ...)                             \
    [GATEWAY_OP_##id] = {.permission = GATEWAY_PERMISSION_##permission_name,                       \
                         .retry = GATEWAY_RETRY_##retry_name,                                      \
                         .handler = GATEWAY_HANDLER_##handler_name,                                \
                         __VA_ARGS__},

static const struct gateway_operation operations[GATEWAY_OP_END] = {GATEWAY_OPERATIONS(DEFINE_ROW)};

const struct gateway_operation *gateway_operation_of(enum gateway_op op)
{
    NK_ASSERT(op > GATEWAY_OP_NONE && op < GATEWAY_OP_END);
    return &operations[op];
}

bool gateway_op_is_admin(enum gateway_op op)
{
    enum gateway_permission permission = gateway_operation_of(op)->permission;
    return permission == GATEWAY_PERMISSION_OPERATE || permission == GATEWAY_PERMISSION_ADMIN ||
           permission == GATEWAY_PERMISSION_ALL_KEYSPACES ||
           permission == GATEWAY_PERMISSION_MANAGE_USERS;
}
