#include "script/http/route_table.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"

/* Removes the route from its host, and frees it. */
static void route_free(struct route *r)
{
    LIST_REMOVE(r, link);
    free(r->method);
    free(r->pattern);
    free(r->permission);
    free(r);
}

static bool is_same_route(const struct route *a, const struct route *b)
{
    return strcmp(a->method, b->method) == 0 && route_compare(a->pattern, b->pattern) == 0;
}

enum err route_add(struct app *app, const struct route *spec, uint64_t *id, uint64_t *replaced,
                   struct errmsg *errmsg)
{
    struct script_host *host = app->host;
    enum err e = route_check(spec->pattern, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    *replaced = 0;
    for (struct route *r = LIST_FIRST(&host->routes), *next; r != NULL; r = next) {
        next = LIST_NEXT(r, link);
        if (!is_same_route(r, spec)) {
            continue;
        }
        const bool is_other_generation = r->app != app && strcmp(r->app->name, app->name) == 0;
        if (is_other_generation) {
            continue; /* keep the old generation's route in case the reload fails */
        }
        if (r->app != app) {
            return err_format(errmsg, ERR_EXISTS, "app '%s' already handles %s %s", r->app->name,
                              r->method, r->pattern);
        }
        *replaced = r->id;
        route_free(r);
    }
    struct route *r = NEW(struct route);
    *r = *spec;
    r->id = *id = ++host->route_ids;
    r->app = app;
    r->method = alloc_string(spec->method);
    r->pattern = alloc_string(spec->pattern);
    r->permission = spec->permission != NULL ? alloc_string(spec->permission) : NULL;
    LIST_INSERT_HEAD(&host->routes, r, link);
    return ERR_OK;
}

void route_remove(struct app *app, uint64_t id)
{
    struct route *r;
    LIST_FOREACH (r, &app->host->routes, link) {
        if (r->id == id && r->app == app) {
            route_free(r);
            return;
        }
    }
}

void route_remove_all(struct app *app)
{
    for (struct route *r = LIST_FIRST(&app->host->routes), *next; r != NULL; r = next) {
        next = LIST_NEXT(r, link);
        if (r->app == app) {
            route_free(r);
        }
    }
}

static bool accepts_method(const struct route *r, const char *method)
{
    if (strcmp(r->method, "*") == 0) {
        return strcmp(method, "GRPC") != 0;
    }
    return strcmp(r->method, method) == 0 ||
           (strcmp(r->method, "GET") == 0 && strcmp(method, "HEAD") == 0);
}

static bool takes_precedence(const struct route *r, const struct route *other)
{
    const int order = route_compare(r->pattern, other->pattern);
    if (order != 0) {
        return order < 0;
    }
    return strcmp(other->method, "*") == 0 ||
           (strcmp(r->method, "HEAD") == 0 && strcmp(other->method, "GET") == 0);
}

const struct route *route_find(const struct script_host *host, const struct route_query *query,
                               bool *path_known)
{
    const struct route *best = NULL, *r;
    struct route_param parts[ROUTE_NAMES_MAX];
    *path_known = false;
    LIST_FOREACH (r, &host->routes, link) {
        if (r->app->phase == APP_STAGED || route_match(r->pattern, query->path, parts) < 0) {
            continue;
        }
        const bool is_grpc = strcmp(r->method, "GRPC") == 0;
        if (is_grpc == query->is_grpc) {
            *path_known = true;
        }
        if (accepts_method(r, query->method) && (best == NULL || takes_precedence(r, best))) {
            best = r;
        }
    }
    return best;
}
