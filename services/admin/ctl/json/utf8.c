#include "json.h"

#include <jansson.h>
#include <stdlib.h>

#include "common/base/assert.h"

/* Returns NULL unless the bytes are valid UTF-8. */
static json_t *new_string(struct nk_bytes bytes)
{
    return json_stringn(bytes.size > 0 ? (const char *)bytes.data : "", bytes.size);
}

bool ctl_is_utf8(struct nk_bytes bytes)
{
    json_t *string = new_string(bytes);
    bool valid = string != NULL;
    json_decref(string);
    return valid;
}

void ctl_json_utf8(struct nk_json *json, struct nk_bytes text)
{
    json_t *string = new_string(text);
    ctl_json_encoded(json, json_dumps(string, JSON_ENCODE_ANY));
    json_decref(string);
}

void ctl_json_encoded(struct nk_json *json, char *encoded)
{
    NK_ASSERT(encoded != NULL);
    nk_buf_append_string(json->out, json->comma ? "," : "");
    nk_buf_append_string(json->out, encoded);
    json->comma = true;
    free(encoded);
}
