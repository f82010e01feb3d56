#include "common/service/node_list.h"

#include "common/base/text.h"
#include "common/base/units.h"

void nk_node_list_add(struct nk_node_list *list, const char *id)
{
    if (list->count < NK_NODE_LIST_NAMED_MAX) {
        list->ids[list->count] = id;
    }
    list->count++;
}

const char *nk_node_list_format(struct nk_node_list *list)
{
    struct nk_text text;
    nk_text_init(&text, list->text, sizeof list->text);
    bool is_long = list->count > NK_NODE_LIST_NAMED_MAX;
    if (is_long) {
        nk_text_printf(&text, "%zu nodes (", list->count);
    }
    for (size_t i = 0; i < nk_min_size(list->count, NK_NODE_LIST_NAMED_MAX); i++) {
        nk_text_add(&text, i == 0 ? "" : i + 1 == list->count ? " and " : ", ");
        nk_text_add(&text, list->ids[i]);
    }
    nk_text_add(&text, is_long ? ", ...)" : "");
    return list->text;
}

const char *nk_node_list_choose(const struct nk_node_list *list, const char *singular,
                                const char *plural)
{
    return list->count == 1 ? singular : plural;
}
