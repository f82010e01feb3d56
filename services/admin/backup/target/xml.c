#include "xml.h"

#include <stdio.h>
#include <time.h>

#include <expat.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/text.h"
#include "common/base/units.h"

struct xml {
    xml_visit *visit;
    void *visitor;
    char names[4][32];
    size_t depth;
    struct nk_buf text;
};

static void xml_start(void *ctx, const XML_Char *name, const XML_Char **)
{
    struct xml *xml = ctx;
    if (++xml->depth < NK_COUNT_OF(xml->names)) {
        (void)snprintf(xml->names[xml->depth], sizeof xml->names[0], "%s", name);
    }
    nk_buf_clear(&xml->text);
}

static void xml_text(void *ctx, const XML_Char *text, int size)
{
    nk_buf_append(&((struct xml *)ctx)->text, nk_bytes_of(text, (size_t)size));
}

static void xml_end(void *ctx, const XML_Char *name)
{
    struct xml *xml = ctx;
    if (--xml->depth < NK_COUNT_OF(xml->names)) {
        nk_buf_append_u8(&xml->text, 0);
        xml->visit(xml->visitor, xml->names[xml->depth], name, (const char *)xml->text.data);
    }
    nk_buf_clear(&xml->text);
}

bool xml_parse(const struct nk_buf *document, xml_visit *visit, void *visitor)
{
    struct xml xml = {.visit = visit, .visitor = visitor};
    XML_Parser parser = XML_ParserCreate(NULL);
    NK_ASSERT(parser != NULL);
    XML_SetUserData(parser, &xml);
    XML_SetElementHandler(parser, xml_start, xml_end);
    XML_SetCharacterDataHandler(parser, xml_text);
    bool parsed =
        XML_Parse(parser, (const char *)document->data, (int)document->size, 1) == XML_STATUS_OK;
    XML_ParserFree(parser);
    nk_buf_deinit(&xml.text);
    return parsed;
}

static void collect_error_code(void *visitor, const char *parent, const char *name,
                               const char *text)
{
    if (strcmp(parent, "Error") == 0 && strcmp(name, "Code") == 0) {
        nk_text_add_escaped(visitor, nk_bytes_of_string(text));
    }
}

void xml_error_code(const struct nk_buf *document, char out[XML_ERROR_CODE_SIZE])
{
    struct nk_text code;
    nk_text_init(&code, out, XML_ERROR_CODE_SIZE);
    (void)xml_parse(document, collect_error_code, &code);
}

uint64_t xml_parse_time_ms(const char *text)
{
    struct tm fields = {0};
    time_t seconds = strptime(text, "%Y-%m-%dT%H:%M:%S", &fields) != NULL ? timegm(&fields) : 0;
    return seconds > 0 ? (uint64_t)seconds * NK_MS_PER_SEC : 0;
}
