/* Bounded model checker for the Raft core; see README.md. Exits with 0 if all properties hold
 * within the bounds, with 1 after a violation, and with 2 if the bounds are invalid. */
#include <inttypes.h>
#include <time.h>

#include "search.h"
#include "trace.h"

static int check(struct model *m)
{
    struct world initial;
    const char *violation = world_init(m, &initial);
    if (violation != NULL) {
        printf("violated: %s, during the election of the first leader\n", violation);
        return 1;
    }
    struct search_result result;
    search_run(m, &initial, &result);
    if (result.violation != NULL) {
        trace_print(m, &initial, &result.path);
        printf("violated: %s\n", result.violation);
    }
    printf("%" PRIu64 " states, %" PRIu64 " transitions, depth %u, %.1f s\n", result.states,
           result.transitions, result.depth, (double)clock() / CLOCKS_PER_SEC);
    return result.violation != NULL ? 1 : 0;
}

int main(int argc, char **argv)
{
    bool is_valid = argc > 1;
    for (int i = 1; i < argc && is_valid; i++) {
        is_valid = bounds_parse(argv[i]);
    }
    if (!is_valid) {
        bounds_print_usage(stderr);
        return 2;
    }
    if (bounds.elected && !mask_has(bounds.voters, 1)) {
        fprintf(stderr, "raft_model: n1 cannot lead at the start, because it is not a voter\n");
        return 2;
    }
    struct model m = {0};
    const int status = check(&m);
    model_close(&m);
    return status;
}
