/* Explains the errors of libyaml. */

#include <yaml.h>

#include "common/base/user_text.h"
#include "common/config/config.h"

size_t nk_config_yaml_error_line(const yaml_parser_t *parser, struct nk_bytes text)
{
    if (parser->error != YAML_READER_ERROR) {
        return parser->problem_mark.line + 1;
    }

    /* A reader error has a byte offset instead of a line number. */
    size_t line = 1;
    for (size_t i = 0; i < text.size && i < parser->problem_offset; i++) {
        line += text.data[i] == '\n';
    }
    return line;
}

static bool contains(struct nk_bytes text, const char *part)
{
    return text.size > 0 && memmem(text.data, text.size, part, strlen(part)) != NULL;
}

void nk_config_yaml_explain(const yaml_parser_t *parser, struct nk_bytes text,
                            struct nk_text *reason)
{
    if (parser->error == YAML_READER_ERROR) {
        nk_user_text_explain(text, reason);
    } else if (parser->error == YAML_SCANNER_ERROR && contains(text, "\n\t")) {
        nk_text_add(reason, "; indent with spaces, not with tabs");
    } else if (contains(text, NK_NO_BREAK_SPACE)) {
        nk_text_add(reason, "; the file contains a no-break space (U+00A0), which YAML does not "
                            "treat as a space");
    }
}
