#pragma once

/* Explains the errors of libyaml. `text` is the input of the parser. */

#include <yaml.h>

#include "common/base/text.h"

/* Returns the line of the parser's error, counting from 1. */
size_t nk_config_yaml_error_line(const yaml_parser_t *parser, struct nk_bytes text);

/* Extends an error message with a likely cause that an editor does not display, if there is one. */
void nk_config_yaml_explain(const yaml_parser_t *parser, struct nk_bytes text,
                            struct nk_text *reason);
