#include "backup/review.h"

#include "auth/permissions.h"
#include "machine/machine.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* A paged query and the function that receives its items. */
struct listing {
    const char *machine, *query;
    const char *field;  /* Field of the reply that contains the items. */
    const char *prefix; /* NULL if the query has no prefix argument. */
    void (*visit)(struct bytes item, struct restore_review *out);
    bool has_all; /* Pass the argument all = true. */
};

static struct bytes get_string(struct bytes map, const char *key)
{
    struct reader r = reader_of(view_get(map, key));
    return read_str_or_bin(&r, SIZE_MAX);
}

/* Visits one page and replaces the encoded cursor `after`, which is empty before the first page and
 * after the last one. */
static enum err visit_page(struct machines *machines, const struct listing *listing,
                           struct buffer *after, struct restore_review *out, struct errmsg *errmsg)
{
    struct buffer page = {0}, args = {0};
    write_map(&args, (after->size > 0 ? 1U : 0U) + (listing->prefix != NULL ? 1U : 0U) +
                         (listing->has_all ? 1U : 0U));
    if (listing->has_all) {
        write_text(&args, "all");
        write_bool(&args, true);
    }
    if (after->size > 0) {
        write_text(&args, "after");
        buffer_add_bytes(&args, buffer_bytes(after));
    }
    if (listing->prefix != NULL) {
        write_text_field(&args, "prefix", listing->prefix);
    }
    const struct machine_query query = {.machine = bytes_of_string(listing->machine),
                                        .name = bytes_of_string(listing->query),
                                        .args = buffer_bytes(&args)};
    enum err err = machines_query(machines, &query, &page, errmsg);
    struct bytes items = view_get(buffer_bytes(&page), listing->field);
    for (uint32_t i = 0; err == ERR_OK && i < view_count(items); i++) {
        listing->visit(view_at(items, i), out);
    }
    buffer_clear(after);
    if (!view_is_nil(view_get(buffer_bytes(&page), "next"))) {
        buffer_add_bytes(after, view_get(buffer_bytes(&page), "next"));
    }
    buffer_close(&page);
    buffer_close(&args);
    return err;
}

/* A state machine that has not been installed yet counts as empty. */
static enum err visit_all(struct machines *machines, const struct listing *listing,
                          struct restore_review *out, struct errmsg *errmsg)
{
    struct buffer after = {0};
    struct errmsg reason = {""};
    enum err err;
    do {
        err = visit_page(machines, listing, &after, out, &reason);
    } while (err == ERR_OK && after.size > 0);
    buffer_close(&after);
    return err == ERR_OK || err == ERR_NOT_FOUND ? ERR_OK
                                                 : err_format(errmsg, err, "%s", reason.text);
}

static void add_name(struct buffer *list, struct bytes name)
{
    buffer_add_format(list, "%s", list->size > 0 ? ", " : "");
    buffer_add_bytes(list, name);
}

static void visit_user(struct bytes user, struct restore_review *out)
{
    add_name(&out->users, get_string(user, "name"));
}

static void visit_kind(struct bytes kind, struct restore_review *out)
{
    if (!view_bool(kind, "is_serial")) {
        out->tasks_count += view_u64(kind, "queued") + view_u64(kind, "running");
    } else if (!view_bool(kind, "is_removed")) {
        add_name(&out->jobs, get_string(kind, "kind"));
    }
}

/* Until release 0.3, jobs and tasks were keys; see import.lua in scripts/cron and scripts/tasks. */
static void visit_job(struct bytes item, struct restore_review *out)
{
    struct bytes job = view_get(item, "value"), name = get_string(job, "name");
    if (get_string(job, "schedule").size > 0 && !view_bool(job, "removed")) {
        add_name(&out->jobs, name);
    }
}

static void visit_task(struct bytes item, struct restore_review *out)
{
    struct bytes task = view_get(item, "value"), state = get_string(task, "state");
    bool is_task =
        state.size > 0 || get_string(task, "kind").size > 0 || !view_is_nil(view_get(task, "argv"));
    if (is_task && !bytes_is(state, "done") && !bytes_is(state, "failed") &&
        !bytes_is(state, "canceled")) {
        out->tasks_count++;
    }
}

/* Lists the jobs of a cron instance. prefix ends with a slash. */
static enum err visit_jobs(struct machines *machines, struct bytes prefix,
                           struct restore_review *out, struct errmsg *errmsg)
{
    struct buffer keys = {0};
    buffer_add_bytes(&keys, prefix);
    buffer_add_format(&keys, "jobs/");
    const struct listing jobs = {"kv", "list", "items", buffer_text(&keys), visit_job, false};
    enum err err = visit_all(machines, &jobs, out, errmsg);
    buffer_close(&keys);
    return err;
}

/* A cron instance that has a custom key prefix registers that prefix as protected. */
static enum err visit_all_jobs(struct machines *machines, struct restore_review *out,
                               struct errmsg *errmsg)
{
    static const char standard[] = "cron/";
    enum err err = visit_jobs(machines, bytes_of_string(standard), out, errmsg);
    struct bytes prefixes = machines_protected_prefixes(machines);
    for (uint32_t i = 0; err == ERR_OK && i < view_count(prefixes); i++) {
        struct reader r = reader_of(view_at(prefixes, i));
        struct bytes prefix = read_str_or_bin(&r, SIZE_MAX);
        err = bytes_is(prefix, standard) ? ERR_OK : visit_jobs(machines, prefix, out, errmsg);
    }
    return err;
}

enum err restore_review_build(struct state *state, struct restore_review *out,
                              struct errmsg *errmsg)
{
    static const struct listing users = {AUTH_USERS_MACHINE, "list", "users", NULL,
                                         visit_user,         false};
    static const struct listing tasks = {"kv", "list", "items", "tasks", visit_task, false};
    static const struct listing kinds = {AUTH_JOBS_MACHINE, "summary", "kinds", NULL,
                                         visit_kind,        true};
    struct machines *machines = machines_new(&(struct machines_options){.state = state}, errmsg);
    enum err err = machines != NULL ? machines_reload(machines, errmsg) : ERR_INVALID;
    err = err == ERR_OK ? visit_all(machines, &users, out, errmsg) : err;
    err = err == ERR_OK ? visit_all(machines, &kinds, out, errmsg) : err;
    err = err == ERR_OK ? visit_all_jobs(machines, out, errmsg) : err;
    err = err == ERR_OK ? visit_all(machines, &tasks, out, errmsg) : err;
    machines_free(machines);
    return err;
}

void restore_review_close(struct restore_review *review)
{
    buffer_close(&review->users);
    buffer_close(&review->jobs);
}
