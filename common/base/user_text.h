#pragma once

/* Reads text that users save or type, such as key files, PEM files and JSON documents. Editors,
 * shells and password managers add byte order marks, carriage returns and white space to such text,
 * and none of these is significant. The text must be UTF-8, because no function converts it.
 *
 * Returned bytes point into the input. Do not apply these functions to keys or values, in which
 * every byte is significant. */

#include "common/base/buf.h"
#include "common/base/text.h"

#define NK_BYTE_ORDER_MARK_BYTES ((size_t)3)
#define NK_NO_BREAK_SPACE        "\xC2\xA0"

/* Returns true if `text` is UTF-8 without NUL characters, which rules out UTF-16. Otherwise,
 * appends a message that says how to save the text. The message does not quote the text. */
bool nk_user_text_check(struct nk_bytes text, struct nk_text *reason);

/* Adds the same message to a parser's error in `reason`, after a semicolon, unless `text` is
 * UTF-8. */
void nk_user_text_explain(struct nk_bytes text, struct nk_text *reason);

/* Returns `text` without a leading byte order mark. Use it for a parser that handles white space
 * itself. */
struct nk_bytes nk_user_text_skip_bom(struct nk_bytes text);

/* Returns `text` without leading and trailing white space, which includes line endings, no-break
 * spaces and byte order marks. */
struct nk_bytes nk_user_text_trim(struct nk_bytes text);

/* Removes the first line from *rest, and stores the trimmed line in *out_line. A line ends with LF,
 * CRLF, CR or the end of the text. Blank lines are returned too, so that the caller can count
 * lines. Returns false if *rest is empty. */
bool nk_user_text_next_line(struct nk_bytes *rest, struct nk_bytes *out_line);

/* Removes the byte order marks at the start of lines and the white space on blank lines, and
 * replaces each line ending with LF. Text that is not UTF-8 is left unchanged.
 *
 * This prepares a file for libyaml, which rejects a blank line that contains a tab, or for OpenSSL,
 * which silently skips a certificate that follows a blank line and a byte order mark. Both handle
 * other trailing white space, which can be significant in YAML. */
void nk_user_text_normalize(struct nk_buf *text);
