#include "node/health/backlogs.h"
#include "node/health/margins.h"
#include "node/node_internal.h"
#include "wire/problem.h"

static void check_apps(struct node *n, struct problems *out)
{
    if (n->scripts != NULL) {
        script_host_check_health(n->scripts, out);
    }
}

static void check_driver(struct node *n, struct problems *out)
{
    if (n->ports.check_health != NULL) {
        n->ports.check_health(n->ports.ctx, out);
    }
}

/* Each check derives problems from the current state of a subsystem, so a problem disappears with
 * its cause. Checks for causes precede checks for their symptoms. */
static void (*const checks[])(struct node *n, struct problems *out) = {
    check_driver,          margins_check_health,       check_apps,
    backlogs_check_health, script_leases_check_health,
};

void node_check_health(struct node *n, struct problems *out)
{
    for (size_t i = 0; i < sizeof checks / sizeof checks[0]; i++) {
        checks[i](n, out);
    }
}
