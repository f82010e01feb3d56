#include "common/service/version.h"

uint32_t nk_version_current(void)
{
    return nk_version_parse(nk_version_text());
}

uint32_t nk_version_oldest(void)
{
    return nk_version_parse(nk_version_oldest_text());
}

bool nk_version_needs_migration(uint32_t cluster_version)
{
    return cluster_version != NK_VERSION_UNKNOWN && cluster_version < nk_version_oldest();
}

uint32_t nk_version_parse(const char *text)
{
    uint32_t version = 0;
    for (size_t part = 0; part < 3; part++) {
        size_t size = strcspn(text, ".");
        uint64_t number;
        if (!nk_text_parse_u64(nk_bytes_of(text, size), &number) || number > UINT8_MAX ||
            (text[size] == '\0') != (part == 2)) {
            return NK_VERSION_UNKNOWN;
        }
        version = version << 8 | (uint32_t)number;
        text += size + 1;
    }
    return version;
}

void nk_version_format(struct nk_text *out, uint32_t version)
{
    nk_text_printf(out, "%u.%u.%u", version >> 16, version >> 8 & 0xff, version & 0xff);
}
