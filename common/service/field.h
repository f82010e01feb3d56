#pragma once

/* Private to common/service. */

#include "common/base/assert.h"
#include "common/service/health.h"
#include "common/service/json.h"

/* Copies a NUL-terminated string and asserts that it fits. */
static inline void field_copy(char *out, size_t capacity, const char *text)
{
    size_t size = strlen(text);
    NK_ASSERT(size < capacity);
    memcpy(out, text, size + 1);
}

/* Writes the "nodes" array that /health and /meta/cluster share. */
void field_write_nodes(struct nk_json *json, const struct nk_health_node *nodes, size_t count);
