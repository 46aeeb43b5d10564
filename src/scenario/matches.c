#include "scenario/matches.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "wire/reader.h"

static struct check_match *find_check(const struct matches *m, struct bytes name)
{
    for (uint32_t i = 0; i < m->count; i++) {
        if (bytes_equal(buffer_bytes(&m->checks[i].name), name)) {
            return &m->checks[i];
        }
    }
    return NULL;
}

/* Merges one run's report of a check. The message that sorts first is kept, so the
 * order of the runs does not matter. A match has an empty message, which precedes all others. */
static void add_check(struct matches *m, struct reader *r)
{
    read_array(r);
    const struct bytes name = read_str_or_bin(r, UINT32_MAX);
    const struct bytes where = read_str_or_bin(r, UINT32_MAX);
    const struct bytes message = read_str_or_bin(r, UINT32_MAX);
    struct check_match *check = find_check(m, name);
    if (check == NULL) {
        m->checks = alloc_resize(m->checks, m->count + 1, sizeof *m->checks);
        check = &m->checks[m->count++];
        *check = (struct check_match){0};
        buffer_add_bytes(&check->name, name);
        buffer_add_bytes(&check->where, where);
    } else if (bytes_compare(message, buffer_bytes(&check->message)) >= 0) {
        return;
    }
    buffer_clear(&check->message);
    buffer_add_bytes(&check->message, message);
}

void matches_add_run(struct matches *m, struct bytes checks)
{
    struct reader r = reader_of(checks);
    const uint32_t count = checks.size > 0 ? read_array(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        add_check(m, &r);
    }
}

const struct check_match *matches_find_unmatched(const struct matches *m)
{
    const struct check_match *first = NULL;
    for (uint32_t i = 0; i < m->count; i++) {
        const struct check_match *check = &m->checks[i];
        const bool is_earlier = first == NULL || bytes_compare(buffer_bytes(&check->name),
                                                               buffer_bytes(&first->name)) < 0;
        if (check->message.size > 0 && is_earlier) {
            first = check;
        }
    }
    return first;
}

void matches_close(struct matches *m)
{
    for (uint32_t i = 0; i < m->count; i++) {
        buffer_close(&m->checks[i].name);
        buffer_close(&m->checks[i].where);
        buffer_close(&m->checks[i].message);
    }
    free(m->checks);
    *m = (struct matches){0};
}
