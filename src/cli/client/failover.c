/* Endpoint selection and retries for client_try().
 *
 * A partitioned node or one with a hung disk accepts a request and then lets it time out. A client
 * that has several endpoints therefore asks a node for its health before sending the request. This
 * also protects requests that cannot be repeated. If a node fails after receiving a request, the
 * client sends that request again only if it is a read or the cluster deduplicates it. */
#include <string.h>
#include <unistd.h>

#include "base/min.h"
#include "base/text.h"
#include "cli/client/client.h"
#include "cli/client/credentials.h"
#include "cli/client/retry.h"
#include "net/rpc/client.h"
#include "wire/view.h"

enum { RETRY_DELAY_US = 50000 };

enum scope {
    SCOPE_CLUSTER, /* Requires a leader. */
    SCOPE_REPLICA, /* Any node can reply, but a ready node has more recent data. */
    SCOPE_NODE,    /* Applies to the first node that accepts the connection. */
};

struct policy {
    enum scope scope;
    bool is_idempotent;
};

/* Other methods require a leader and are never repeated. */
static const struct {
    const char *method;
    struct policy policy;
} policies[] = {
    {"app_logs", {SCOPE_NODE, true}},        {"app_tasks", {SCOPE_NODE, true}},
    {"barrier", {SCOPE_CLUSTER, true}},      {"changes", {SCOPE_CLUSTER, true}},
    {"events", {SCOPE_REPLICA, true}},       {"hooks", {SCOPE_NODE, true}},
    {"log_level", {SCOPE_NODE, true}},       {"machines", {SCOPE_REPLICA, true}},
    {"members", {SCOPE_REPLICA, true}},      {"reload", {SCOPE_NODE, false}},
    {"snapshot", {SCOPE_NODE, false}},       {"snapshot_resync", {SCOPE_NODE, false}},
    {"status", {SCOPE_NODE, true}},          {"range_next", {SCOPE_NODE, false}},
    {"app_call", {SCOPE_NODE, false}},       {"app_console", {SCOPE_NODE, false}},
    {"app_read", {SCOPE_NODE, true}},        {"app_restart", {SCOPE_NODE, false}},
    {"app_trace", {SCOPE_NODE, true}},       {"app_check", {SCOPE_NODE, true}},
    {"app_reloads", {SCOPE_NODE, true}},     {"hook_skip", {SCOPE_NODE, false}},
    {"cleanups_clear", {SCOPE_NODE, false}}, {"app_scrub", {SCOPE_NODE, true}},
    {"scrub", {SCOPE_NODE, true}},
};

static bool is_local_read(struct bytes options)
{
    char level[16];
    return strcmp(view_text(options, "read", level, sizeof level), "local") == 0;
}

static struct policy find_policy(const char *method, struct bytes params)
{
    struct bytes options = view_at(params, 3);
    if (strcmp(method, "propose") == 0) {
        return (struct policy){SCOPE_CLUSTER, !view_is_nil(view_get(options, "idempotency_key"))};
    }
    if (strcmp(method, "query") == 0) {
        return (struct policy){is_local_read(options) ? SCOPE_REPLICA : SCOPE_CLUSTER, true};
    }
    if (strcmp(method, "range") == 0 && is_local_read(view_at(params, 1))) {
        return (struct policy){SCOPE_REPLICA, true};
    }
    for (size_t i = 0; i < sizeof policies / sizeof policies[0]; i++) {
        if (strcmp(method, policies[i].method) == 0) {
            return policies[i].policy;
        }
    }
    return (struct policy){SCOPE_CLUSTER, false};
}

struct request {
    const struct cli *cli;
    const char *method;
    struct bytes params;
    struct policy policy;
    uint64_t timeout_us, deadline_us;
    bool has_alternatives; /* There is more than one endpoint. */
    const char *required;  /* Field of the "health" reply that must be true, or NULL. */
    bool skipped;          /* In this pass, a node did not meet that requirement. */
    bool sent;             /* In this pass, a node received the request. */
    enum err lost;         /* Error from a node that failed before replying, or ERR_OK. */
    struct buffer *out;
};

/* Endpoint that served the previous request. It is tried first, so that a watch or a listing does
 * not wait for the same failed endpoint repeatedly. */
static char preferred[ADDRESS_TEXT_MAX];

/* Errors: NOT_LEADER if the node should be skipped, UNREACHABLE, DENIED. */
static enum err check_health(struct request *r, struct rpc_client *client, struct errmsg *errmsg)
{
    struct buffer health = {0};
    enum err e = client_send(client, "health", (struct bytes){0},
                             min_u64(r->timeout_us / 4, CLIENT_CONNECT_US_MAX), &health, errmsg);
    if (e == ERR_OK && !view_bool(buffer_bytes(&health), r->required)) {
        r->skipped = true;
        e = err_format(errmsg, ERR_NOT_LEADER, "no leader is known to any reachable node");
    }
    buffer_close(&health);
    return e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN ? ERR_UNREACHABLE : e;
}

/* A failing node may still report that it is healthy, so the first attempt uses a shorter timeout
 * to leave time for a retry. */
static enum err send_request(struct request *r, struct rpc_client *client, struct errmsg *errmsg)
{
    bool is_shortened = r->has_alternatives && r->policy.is_idempotent && r->lost == ERR_OK;
    r->sent = true;
    const uint64_t timeout_us = is_shortened ? r->timeout_us / 2 : r->timeout_us;
    enum err e = client_send(client, r->method, r->params, timeout_us, r->out, errmsg);
    if (e == ERR_TIMEOUT && is_shortened) {
        r->lost = strcmp(r->method, "propose") == 0 ? ERR_OUTCOME_UNKNOWN : e;
    }
    return e;
}

static enum err try_endpoint(struct request *r, const char *endpoint, struct errmsg *errmsg)
{
    struct rpc_client *client = NULL;
    enum err e = client_open(r->cli, endpoint, min_u64(r->timeout_us, CLIENT_CONNECT_US_MAX), -1,
                             &client, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (r->required != NULL) {
        e = check_health(r, client, errmsg);
        if (e != ERR_OK) {
            goto done;
        }
    }
    e = send_request(r, client, errmsg);
done:
    rpc_client_close(client);
    if (e == ERR_OUTCOME_UNKNOWN || (e == ERR_SHUTDOWN && r->lost == ERR_OK)) {
        r->lost = e;
    }
    if (e == ERR_OK) {
        text_copy(preferred, sizeof preferred, endpoint);
    }
    return e;
}

/* Returns true if the request should be sent to the next endpoint after this result. */
static bool can_fail_over(const struct request *r, enum err e)
{
    if (e == ERR_UNREACHABLE || e == ERR_SHUTDOWN) {
        return true;
    }
    if (!retry_is_transient(e) || (r->sent && retry_now_us() >= r->deadline_us)) {
        return false;
    }
    bool may_have_run = e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN;
    return may_have_run ? r->policy.is_idempotent : r->policy.scope != SCOPE_NODE;
}

/* Returns the part of the list that starts with the preferred endpoint, or the whole list. */
static const char *find_preferred(const char *list)
{
    char endpoint[ADDRESS_TEXT_MAX];
    for (const char *at = list, *rest = list; client_next_endpoint(&rest, endpoint); at = rest) {
        if (strcmp(endpoint, preferred) == 0) {
            return at;
        }
    }
    return list;
}

/* Makes one pass over the endpoints. Returns the most informative result. */
static enum err try_endpoints(struct request *r, struct errmsg *errmsg)
{
    credentials_reload_token();
    const char *list = credentials_endpoints(r->cli), *first = find_preferred(list), *rest = first;
    enum err result = ERR_OK, e;
    r->skipped = r->sent = false;
    do {
        char endpoint[ADDRESS_TEXT_MAX];
        struct errmsg message = {""};
        client_next_endpoint(&rest, endpoint);
        if (*rest == 0) {
            rest = list;
        }
        e = try_endpoint(r, endpoint, &message);
        bool is_informative =
            e != ERR_UNREACHABLE && (e != ERR_NOT_LEADER || result == ERR_UNREACHABLE);
        if (result == ERR_OK || is_informative) {
            result = e;
            *errmsg = message;
        }
    } while (rest != first && can_fail_over(r, e));
    /* The local node may be restarting. A command that has been served must stay with its cluster. */
    if (result == ERR_UNREACHABLE && r->lost == ERR_OK && preferred[0] == 0) {
        credentials_search_again();
    }
    return result;
}

/* BUSY has no side effects, an election ends soon, and a crashed node usually restarts quickly. */
static bool should_retry(const struct request *r, enum err e)
{
    return e == ERR_BUSY || (e == ERR_NOT_LEADER && r->skipped) ||
           (r->lost != ERR_OK && r->policy.is_idempotent && retry_is_transient(e));
}

const char *client_last_endpoint(void)
{
    return preferred;
}

enum err client_try(const struct cli *cli, const char *method, struct bytes params,
                    struct buffer *out, struct errmsg *errmsg)
{
    struct request r = {.cli = cli,
                        .method = method,
                        .params = params,
                        .policy = find_policy(method, params),
                        .timeout_us = cli->timeout_ms * 1000,
                        .deadline_us = retry_now_us() + cli->timeout_ms * 1000,
                        .has_alternatives = strchr(credentials_endpoints(cli), ',') != NULL,
                        .out = out};
    r.required = r.has_alternatives && r.policy.scope != SCOPE_NODE ? "ready" : NULL;
    enum err e = try_endpoints(&r, errmsg);
    if (e == ERR_DENIED && credentials_has_token_file()) { /* The token may have been rotated. */
        e = try_endpoints(&r, errmsg);
    }
    /* A node that is not ready may still be able to serve the request or explain why it cannot. */
    r.required = r.has_alternatives && r.policy.scope == SCOPE_CLUSTER ? "has_leader" : NULL;
    if (r.skipped && !r.sent) {
        e = try_endpoints(&r, errmsg);
    }
    while (should_retry(&r, e) && retry_now_us() + RETRY_DELAY_US < r.deadline_us) {
        usleep(RETRY_DELAY_US);
        e = try_endpoints(&r, errmsg);
    }
    return r.lost != ERR_OK && retry_is_transient(e) ? r.lost : e;
}
