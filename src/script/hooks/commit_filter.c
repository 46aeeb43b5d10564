#include "script/hooks/commit_filter.h"

#include <string.h>

#include "wire/reader.h"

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

/* Both names are empty for an entry that is not a command. */
struct command_names {
    struct bytes machine, command;
};

static struct command_names read_names(struct bytes encoded)
{
    struct entry entry;
    if (entry_decode(encoded, &entry) != ERR_OK || entry.kind != ENTRY_COMMAND) {
        return (struct command_names){0};
    }
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(entry.payload, &origin));
    read_array(&r);
    return (struct command_names){.machine = entry.machine,
                                  .command = read_str_or_bin(&r, SIZE_MAX)};
}

static bool matches_any(const struct commit_filter *filters, uint32_t count, struct bytes encoded)
{
    const struct command_names names = read_names(encoded);
    const bool is_renewal = bytes_is(names.command, "lease_keep") && bytes_is(names.machine, "kv");
    for (uint32_t i = 0; i < count; i++) {
        if (is_renewal && filters[i].command[0] == 0) {
            continue; /* A filter must ask for renewals by name. */
        }
        if (matches_name(filters[i].machine, names.machine) &&
            matches_name(filters[i].command, names.command)) {
            return true;
        }
    }
    return false;
}

bool commit_filter_accepts(const struct commit_filter *filter, struct bytes entry,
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
    return set->accepts_all || matches_any(set->filters, set->count, entry);
}
