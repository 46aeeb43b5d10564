/* Filters of commit hooks. The inbox applies them on the node's thread, so an entry that matches no
 * filter never wakes the script thread. The feed applies them again for each hook. */
#ifndef MK_SCRIPT_HOOKS_COMMIT_FILTER_H
#define MK_SCRIPT_HOOKS_COMMIT_FILTER_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "script/hooks/commit_entry.h"
#include "script/script.h"
#include "wire/entry.h"

enum { COMMIT_FILTER_COMMAND_MAX = 256, COMMIT_FILTERS_MAX = 16 };

/* An empty name matches anything, except that a lease renewal matches only its own command name. */
struct commit_filter {
    char machine[ENTRY_MACHINE_NAME_MAX + 1];
    char command[COMMIT_FILTER_COMMAND_MAX + 1];
    bool includes_rejected; /* also accept rejected and duplicate commands */
};

/* The next two functions, and unions of filters, ignore includes_rejected. */
bool commit_filter_is_empty(const struct commit_filter *filter);
bool commit_filter_equal(const struct commit_filter *a, const struct commit_filter *b);
/* A filter that has a name accepts only commands. */
bool commit_filter_accepts(const struct commit_filter *filter, const struct commit_entry *entry,
                           commit_outcome outcome);

/* A union of filters. A zeroed union accepts nothing. To bound the cost of a test, a union with an
 * empty filter or more than COMMIT_FILTERS_MAX distinct filters accepts everything. */
struct commit_filters {
    bool accepts_all;
    uint32_t count;
    struct commit_filter filters[COMMIT_FILTERS_MAX];
};

void commit_filters_add(struct commit_filters *set, const struct commit_filter *filter);
bool commit_filters_accept(const struct commit_filters *set, struct bytes entry);

#endif
