#include "services/gateway/http/console.h"

#include "common/base/units.h"
#include "common/secret/secret.h"

static const uint8_t http_console_markup[] = {
#embed "console/page.html"
};
static const uint8_t http_console_style[] = {
#embed "console/style.css"
};

/* The build joins the scripts in console/. */
static const uint8_t http_console_script[] = {
#embed "console.js"
};

/* The console displays untrusted keys and values. Its policy therefore forbids external resources
 * and the DOM functions that parse a string as HTML. It also prevents other sites from embedding
 * the console. */
static const char base_policy[] =
    "default-src 'none'; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'; frame-ancestors 'none'";

/* Appends a directive that allows only the inline element that has this content. */
static void allow_inline_content(struct nk_buf *policy, const char *directive,
                                 struct nk_bytes content)
{
    uint8_t sha256[NK_TOKEN_HASH_BYTES];
    nk_token_hash(content, sha256);
    nk_buf_printf(policy, "; %s 'sha256-", directive);
    nk_base64_encode(nk_bytes_of(sha256, sizeof sha256), policy);
    nk_buf_append_u8(policy, '\'');
}

void http_console_respond(struct nk_http_exchange *exchange)
{
    struct nk_bytes style = nk_bytes_of(http_console_style, sizeof http_console_style);
    struct nk_bytes script = nk_bytes_of(http_console_script, sizeof http_console_script);
    const struct nk_bytes parts[] = {
        nk_bytes_of_string("<!doctype html>\n<html lang=\"en\">\n<style>"),
        style,
        nk_bytes_of_string("</style>\n<script type=\"module\">"),
        script,
        nk_bytes_of_string("</script>\n"),
        nk_bytes_of(http_console_markup, sizeof http_console_markup),
    };
    struct nk_buf body = {0};
    for (size_t i = 0; i < NK_COUNT_OF(parts); i++) {
        nk_buf_append(&body, parts[i]);
    }

    struct nk_buf policy = {0};
    nk_buf_append(&policy, nk_bytes_of_string(base_policy));
    allow_inline_content(&policy, "style-src", style);
    allow_inline_content(&policy, "script-src", script);
    nk_buf_append_u8(&policy, '\0');

    const struct nk_http_field fields[] = {{"Content-Security-Policy", (const char *)policy.data},
                                           {"Cache-Control", "no-store"}};
    const struct nk_http_response response = {
        .status = 200,
        .content_type = "text/html; charset=utf-8",
        .fields = fields,
        .field_count = NK_COUNT_OF(fields),
        .body = nk_buf_bytes(&body),
    };
    exchange->ops->respond(exchange, &response);
    nk_buf_deinit(&policy);
    nk_buf_deinit(&body);
}
