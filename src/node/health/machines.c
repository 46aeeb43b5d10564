/* Reports state machines that are unavailable because they are migrating their data. */
#include "node/health/health.h"
#include "node/node_internal.h"
#include "wire/problem.h"
#include "wire/reader.h"
#include "wire/view.h"

static void check_machine(struct bytes status, struct problems *out)
{
    char name[MACHINE_NAME_BYTES_MAX + 1], state[16];
    view_text(status, "name", name, sizeof name);
    view_text(status, "state", state, sizeof state);
    struct reader r = reader_of(view_get(status, "error"));
    struct bytes error = read_str_or_bin(&r, SIZE_MAX);
    if (error.size > 0) {
        problems_add(out, PROBLEM_MIGRATION_FAILED, name,
                     "state machine %s cannot migrate its data: %.*s", name, (int)error.size,
                     (const char *)error.data);
    } else if (bytes_is(bytes_of_string(state), "migrating")) {
        problems_add(out, PROBLEM_MIGRATING, name, "state machine %s is migrating its data", name);
    }
}

void health_check_machines(struct node *n, struct problems *out)
{
    if (!node_is_leader(n)) {
        return;
    }
    struct buffer list = {0};
    machines_write_list(n->machines, &list);
    struct reader r = reader_of(buffer_bytes(&list));
    for (uint32_t left = read_array(&r); left > 0; left--) {
        check_machine(read_raw(&r), out);
    }
    buffer_close(&list);
}
