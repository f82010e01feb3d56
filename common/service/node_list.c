#include "common/service/node_list.h"

#include "common/base/text.h"
#include "common/base/units.h"

void node_list_add(struct node_list *list, const char *id)
{
    if (list->count < NODE_LIST_NAMED_MAX) {
        list->ids[list->count] = id;
    }
    list->count++;
}

const char *node_list_format(struct node_list *list)
{
    struct nk_text text;
    nk_text_init(&text, list->text, sizeof list->text);
    bool is_long = list->count > NODE_LIST_NAMED_MAX;
    if (is_long) {
        nk_text_printf(&text, "%zu nodes (", list->count);
    }
    for (size_t i = 0; i < nk_min_size(list->count, NODE_LIST_NAMED_MAX); i++) {
        nk_text_add(&text, i == 0 ? "" : i + 1 == list->count ? " and " : ", ");
        nk_text_add(&text, list->ids[i]);
    }
    nk_text_add(&text, is_long ? ", ...)" : "");
    return list->text;
}

const char *node_list_choose(const struct node_list *list, const char *singular, const char *plural)
{
    return list->count == 1 ? singular : plural;
}
