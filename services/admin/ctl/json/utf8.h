#pragma once

/* Writes arbitrary text as JSON. Unlike nk_json_text, this preserves every character. */

#include "common/service/json.h"

bool ctl_is_utf8(struct nk_bytes bytes);

/* Writes a string value. `text` must be valid UTF-8, and may contain NUL characters. */
void ctl_json_utf8(struct nk_json *json, struct nk_bytes text);

/* Writes a value that is already encoded as JSON, and frees `encoded`, which Jansson allocated. */
void ctl_json_encoded(struct nk_json *json, char *encoded);
