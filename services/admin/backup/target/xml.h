#pragma once

/* Parses the XML responses of S3 and of the Security Token Service. */

#include "common/base/buf.h"

#define XML_ERROR_CODE_SIZE ((size_t)64)

typedef void xml_visit(void *visitor, const char *parent, const char *name, const char *text);

/* Calls `visit` at the end of each element of the first four levels. Returns false if the document
 * is malformed. */
bool xml_parse(const struct nk_buf *document, xml_visit *visit, void *visitor);

/* Copies the escaped code of an error response to `out`, or "" if the document has no code. */
void xml_error_code(const struct nk_buf *document, char out[XML_ERROR_CODE_SIZE]);

/* Converts a UTC time such as "2027-01-08T19:20:00Z" to milliseconds since the Unix epoch, ignoring
 * fractions of a second. Returns 0 if the text is malformed. */
uint64_t xml_parse_time_ms(const char *text);
