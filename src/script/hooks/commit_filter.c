#include "script/hooks/commit_filter.h"

#include <string.h>

bool commit_filter_is_empty(const struct commit_filter *filter)
{
    return filter->machine[0] == 0 && filter->command[0] == 0;
}

bool commit_filter_equal(const struct commit_filter *a, const struct commit_filter *b)
{
    return strcmp(a->machine, b->machine) == 0 && strcmp(a->command, b->command) == 0;
}

static bool matches_name(const char *wanted, struct bytes name)
{
    return wanted[0] == 0 || bytes_is(name, wanted);
}

static bool matches_any(const struct commit_filter *filters, uint32_t count,
                        const struct commit_entry *entry)
{
    const bool is_command = entry->fields.kind == ENTRY_COMMAND;
    const struct bytes machine = is_command ? entry->fields.machine : (struct bytes){0};
    const bool is_renewal = bytes_is(entry->command, "lease_keep") && bytes_is(machine, "kv");
    for (uint32_t i = 0; i < count; i++) {
        if (is_renewal && filters[i].command[0] == 0) {
            continue; /* A filter must ask for renewals by name. */
        }
        if (matches_name(filters[i].machine, machine) &&
            matches_name(filters[i].command, entry->command)) {
            return true;
        }
    }
    return false;
}

bool commit_filter_accepts(const struct commit_filter *filter, const struct commit_entry *entry,
                           commit_outcome outcome)
{
    return (outcome == 0 || filter->includes_rejected) && matches_any(filter, 1, entry);
}

void commit_filters_add(struct commit_filters *set, const struct commit_filter *filter)
{
    for (uint32_t i = 0; i < set->count; i++) {
        if (commit_filter_equal(&set->filters[i], filter)) {
            return;
        }
    }
    if (commit_filter_is_empty(filter) || set->count == COMMIT_FILTERS_MAX) {
        set->accepts_all = true;
    } else {
        set->filters[set->count++] = *filter;
    }
}

bool commit_filters_accept(const struct commit_filters *set, struct bytes entry)
{
    if (set->accepts_all) {
        return true;
    }
    struct commit_entry parsed;
    commit_entry_parse(entry, &parsed);
    return matches_any(set->filters, set->count, &parsed);
}
