/* The routes that the apps of a host have registered with mk.http.route. */
#ifndef MK_SCRIPT_HTTP_ROUTE_TABLE_H
#define MK_SCRIPT_HTTP_ROUTE_TABLE_H

#include "script/core/host.h"
#include "script/core/location.h"
#include "script/http/route.h"

/* Policy for cross-origin requests. */
enum route_origin_policy {
    ROUTE_ORIGIN_READ_ONLY, /* allow GET and HEAD only */
    ROUTE_ORIGIN_SAME,      /* reject all */
    ROUTE_ORIGIN_ANY,       /* allow all */
};

struct route {
    struct task_location origin; /* the line that registered the route */
    uint64_t id;
    struct app *app;
    char *method; /* an HTTP method, "GRPC", or "*" for any method except "GRPC" */
    char *pattern;
    uint64_t timeout_us;
    enum route_origin_policy origin_policy;
    char *permission; /* required permission, "public", or NULL to require "route" on the path */
    bool as_user;     /* run the handler with the caller's permissions */
    LIST_ENTRY(route) link;
};

/* Adds a route; the caller stores the handler under *id. If this replaces a route of the same app,
 * *replaced is the old ID, otherwise 0. Errors: EXISTS (owned by another app), INVALID. */
enum err route_add(struct app *app, const struct route *spec, uint64_t *id, uint64_t *replaced,
                   struct errmsg *errmsg);
/* Removes a route. Ignores unknown IDs. */
void route_remove(struct app *app, uint64_t id);
void route_remove_all(struct app *app);

struct route_query {
    const char *method;
    const char *path;
    bool is_grpc;
};

/* Returns the most specific matching route, preferring an explicit method over "*", or NULL.
 * Ignores the routes of an app generation that a reload has only staged. Sets *path_known if any
 * route of the same protocol (gRPC or plain HTTP) matches the path. */
const struct route *route_find(const struct script_host *host, const struct route_query *query,
                               bool *path_known);

#endif
