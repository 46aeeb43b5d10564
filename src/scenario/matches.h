/* Records whether each check of a test, such as c:check_at_most_once, has matched anything in any of the
 * test's runs. A check that never has proves nothing. */
#ifndef MK_SCENARIO_MATCHES_H
#define MK_SCENARIO_MATCHES_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"

struct check_match {
    struct buffer name;    /* identifies the check within its test */
    struct buffer where;   /* "file.lua:12" */
    struct buffer message; /* describes the failure; empty if the check has matched */
};

/* A zeroed object is empty. */
struct matches {
    struct check_match *checks;
    uint32_t count;
};

/* Adds the checks of one run: a MessagePack array of [name, where, message], or nothing. The result does
 * not depend on the order of the runs. */
void matches_add_run(struct matches *m, struct bytes checks);
/* Returns the first check by name that has never matched, or NULL. */
const struct check_match *matches_find_unmatched(const struct matches *m);
void matches_close(struct matches *m);

#endif
