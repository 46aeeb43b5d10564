#include "node/health/evictions.h"

#include "node/node_internal.h"
#include "wire/problem.h"

enum { SHOWN_US = 60000000 };

/* Applies both to the budget of net/admission.h and to the account for public requests. */
#define UNAUTHENTICATED_REASON "connections that have not authenticated hold too much memory"

void node_record_eviction(struct node *n, share_id user, const char *client)
{
    n->counters.clients_evicted++;
    n->evictions = (struct evictions){.user = user, .shown_until_us = node_now(n) + SHOWN_US};
    if (user == SHARE_UNAUTHENTICATED) {
        log_warn(n->ports.log, "client connection closed: " UNAUTHENTICATED_REASON,
                 log_text("client", client));
        return;
    }
    log_warn(n->ports.log, "client connection closed: its user exceeds limits.client_bytes",
             log_raw("user", users_describe(n, user)), log_text("client", client));
}

void evictions_check_health(struct node *n, struct problems *out)
{
    if (node_now(n) >= n->evictions.shown_until_us) {
        return;
    }
    if (n->evictions.user == SHARE_UNAUTHENTICATED) {
        problems_add(out, PROBLEM_CLIENTS_EVICTED, "",
                     "a connection was closed because " UNAUTHENTICATED_REASON);
    } else {
        struct bytes name = users_describe(n, n->evictions.user);
        problems_add(out, PROBLEM_CLIENTS_EVICTED, "",
                     "a connection of user %.*s was closed because the user exceeded "
                     "limits.client_bytes",
                     (int)name.size, (const char *)name.data);
    }
}
