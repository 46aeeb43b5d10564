#include "node/core/machine_errors.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/text.h"
#include "node/node_internal.h"
#include "wire/view.h"

enum { ERROR_SHOWN_US = 120000000 }; /* Time for which an error remains a health problem. */

void machine_errors_close(struct node *n)
{
    free(n->machine_errors.list);
    n->machine_errors = (struct machine_errors){0};
}

static struct machine_record *find_or_add_record(struct machine_errors *all, struct bytes machine)
{
    for (size_t i = 0; i < all->count; i++) {
        if (bytes_is(machine, all->list[i].machine)) {
            return &all->list[i];
        }
    }
    ARRAY_MAKE_ROOM(all->list, all->count, all->capacity, 4);
    struct machine_record *r = &all->list[all->count++];
    *r = (struct machine_record){0};
    snprintf(r->machine, sizeof r->machine, "%.*s", (int)machine.size, (const char *)machine.data);
    return r;
}

/* Returns 0 if the state machine is not installed. */
static uint64_t get_source_hash(const struct node *n, const char *machine)
{
    struct machine_info info;
    for (size_t i = 0; machines_list(n->machines, i, &info); i++) {
        if (strcmp(info.name, machine) == 0) {
            return info.hash;
        }
    }
    return 0;
}

void machine_errors_set_app(struct node *n, const char *machine, const char *app)
{
    struct machine_record *r = find_or_add_record(&n->machine_errors, bytes_of_string(machine));
    text_copy(r->app, sizeof r->app, app);
}

void machine_errors_add(struct node *n, struct bytes machine, struct errmsg *errmsg)
{
    machines_locate_error(n->machines, machine, errmsg);
    if (!n->catch_up.done) {
        return; /* The entry is replayed, and its error may be long past. */
    }
    struct machine_record *r = find_or_add_record(&n->machine_errors, machine);
    r->error = *errmsg;
    r->error_us = node_now(n);
    const uint64_t source_hash = get_source_hash(n, r->machine);
    if (source_hash != r->source_hash) {
        r->source_hash = source_hash;
        r->log = (struct log_limit){0}; /* The first error of each version is logged. */
    }
    if (log_limit_allows(&r->log, r->error_us)) {
        log_error(n->ports.log, "state machine error", log_text("machine", r->machine),
                  log_text("app", r->app), log_text("err", errmsg->text),
                  log_u64("suppressed", r->log.last_suppressed));
    }
}

static bool is_app_loaded(const struct node *n, const char *app)
{
    struct slice apps = n->scripts != NULL ? script_host_apps(n->scripts) : (struct slice){0};
    struct reader r = reader_of(slice_bytes(apps));
    bool is_loaded = false;
    for (uint32_t left = read_array(&r); left > 0; left--) {
        char name[SCRIPT_NAME_MAX];
        if (strcmp(view_text(read_raw(&r), "app", name, sizeof name), app) == 0) {
            is_loaded = true;
            break;
        }
    }
    slice_close(&apps);
    return is_loaded;
}

/* The problem ends early if the state machine is upgraded or removed, or its app is removed. */
void machine_errors_check_health(struct node *n, struct problems *out)
{
    for (size_t i = 0; i < n->machine_errors.count; i++) {
        const struct machine_record *r = &n->machine_errors.list[i];
        if (r->error.text[0] == 0 || node_now(n) - r->error_us >= ERROR_SHOWN_US ||
            r->source_hash != get_source_hash(n, r->machine)) {
            continue;
        }
        if (r->app[0] == 0) {
            problems_add(out, PROBLEM_MACHINE_ERROR, r->machine, "state machine %s has failed: %s",
                         r->machine, r->error.text);
        } else if (is_app_loaded(n, r->app)) {
            char subject[sizeof r->app + sizeof r->machine];
            snprintf(subject, sizeof subject, "%s/%s", r->app, r->machine);
            problems_add(out, PROBLEM_MACHINE_ERROR, subject,
                         "state machine %s of app \"%s\" has failed: %s", r->machine, r->app,
                         r->error.text);
        }
    }
}
