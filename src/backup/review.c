#include "backup/review.h"

#include "auth/permissions.h"
#include "machine/machine.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* A paged query and the function that receives its items. */
struct listing {
    const char *machine, *query;
    const char *field; /* Field of the reply that contains the items. */
    void (*visit)(struct bytes item, struct restore_review *out);
    bool has_all; /* Pass the argument all = true, which includes inactive items. */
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
    write_map(&args, (after->size > 0 ? 1U : 0U) + (listing->has_all ? 1U : 0U));
    if (listing->has_all) {
        write_text(&args, "all");
        write_bool(&args, true);
    }
    if (after->size > 0) {
        write_text(&args, "after");
        buffer_add_bytes(&args, buffer_bytes(after));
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
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        return err_format(errmsg, err, "%s", reason.text);
    }
    return ERR_OK;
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

/* In mk.jobs, a serial kind is a cron job, and the runs of any other kind are tasks. */
static void visit_kind(struct bytes kind, struct restore_review *out)
{
    if (!view_bool(kind, "is_serial")) {
        out->tasks_count += view_u64(kind, "queued") + view_u64(kind, "running");
    } else if (!view_bool(kind, "is_removed")) {
        add_name(&out->jobs, get_string(kind, "kind"));
    }
}

enum err restore_review_build(struct state *state, struct restore_review *out,
                              struct errmsg *errmsg)
{
    static const struct listing users = {AUTH_USERS_MACHINE, "list", "users", visit_user, false};
    static const struct listing kinds = {AUTH_JOBS_MACHINE, "summary", "kinds", visit_kind, true};
    struct machines *machines = machines_new(&(struct machines_options){.state = state}, errmsg);
    enum err err = machines != NULL ? machines_reload(machines, errmsg) : ERR_INVALID;
    if (err != ERR_OK) {
        goto done;
    }
    err = visit_all(machines, &users, out, errmsg);
    if (err != ERR_OK) {
        goto done;
    }
    err = visit_all(machines, &kinds, out, errmsg);
done:
    machines_free(machines);
    return err;
}

void restore_review_close(struct restore_review *review)
{
    buffer_close(&review->users);
    buffer_close(&review->jobs);
}
