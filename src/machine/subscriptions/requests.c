/* Commands and queries that manage and consume subscriptions; see subscriptions.h. */
#include <string.h>

#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "machine/kv.h"
#include "machine/subscriptions/backlog.h"
#include "state/state.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { MAX_BYTES_DEFAULT = 16 << 20, LIMIT_MAX = 1000 };

#define NAME_CHARACTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-."

/* ---- arguments ------------------------------------------------------------------------------- */

enum field {
    NAME = 1 << 0,
    PREFIX = 1 << 1,
    MAX_BYTES = 1 << 2,
    ON_FULL = 1 << 3,
    APP = 1 << 4,
    IF_ABSENT = 1 << 5,
    ID = 1 << 6,
    SEQUENCE = 1 << 7,
    LIMIT = 1 << 8,
};

/* `expected` is part of a command's replicated outcome, so its text must not change. */
static const struct field_rule {
    enum field field;
    const char *name, *expected;
} fields[] = {
    {NAME, "name", "1 to 48 letters, digits, '_', '-' or '.'"},
    {PREFIX, "prefix", "a string of at most 1024 bytes"},
    {MAX_BYTES, "max_bytes", "a positive integer"},
    {ON_FULL, "on_full", "\"reject\" or \"drop\""},
    {APP, "app", "an application name"},
    {IF_ABSENT, "if_absent", "true or false"},
    {ID, "id", "the ID of the subscription"},
    {SEQUENCE, "sequence", "a sequence number"},
    {LIMIT, "limit", "an integer from 1 to 1000"},
};
enum { FIELDS_COUNT = sizeof fields / sizeof *fields };

/* A request and its decoded arguments. */
struct call {
    struct subscriptions *all;
    const struct subscriptions_request *request;
    struct buffer *result;
    struct errmsg *errmsg;

    unsigned given; /* enum field */
    char name[SUBSCRIPTION_NAME_BYTES_MAX + 1];
    char app[SUBSCRIPTION_APP_BYTES_MAX + 1];
    struct bytes prefix, on_full;
    uint64_t max_bytes, id, sequence;
    uint32_t limit;
    bool if_absent;
};

struct handler {
    const char *name;
    bool is_query;
    unsigned required, optional;     /* enum field */
    enum err (*run)(struct call *c); /* writes the result only on success */
};

/* Returns false if the value is out of range. Type errors are recorded in the reader. */
static bool read_field(struct reader *r, enum field field, struct call *c)
{
    switch (field) {
    case NAME:
        read_text(r, c->name, sizeof c->name);
        return c->name[0] != 0 && c->name[strspn(c->name, NAME_CHARACTERS)] == 0;
    case PREFIX:
        c->prefix = read_str_or_bin(r, SUBSCRIPTION_PREFIX_BYTES_MAX);
        return true;
    case MAX_BYTES:
        c->max_bytes = read_u64(r);
        return c->max_bytes > 0 && c->max_bytes <= INT64_MAX;
    case ON_FULL:
        c->on_full = read_str(r, SIZE_MAX);
        return bytes_is(c->on_full, "reject") || bytes_is(c->on_full, "drop");
    case APP:
        read_text(r, c->app, sizeof c->app);
        return true;
    case IF_ABSENT:
        c->if_absent = read_bool(r);
        return true;
    case ID:
        c->id = read_u64(r);
        return true;
    case SEQUENCE:
        c->sequence = read_u64(r);
        return true;
    case LIMIT:
        c->limit = read_u32_max(r, LIMIT_MAX);
        return c->limit > 0;
    }
    return false;
}

static enum err read_argument(struct reader *r, const struct handler *h, struct call *c)
{
    struct bytes name = read_str_or_bin(r, SIZE_MAX);
    const unsigned still_allowed = (h->required | h->optional) & ~c->given;
    for (const struct field_rule *f = fields; f < fields + FIELDS_COUNT; f++) {
        if (bytes_is(name, f->name) && (f->field & still_allowed) != 0) {
            c->given |= f->field;
            if (!read_field(r, f->field, c) || r->err != ERR_OK) {
                return err_format(c->errmsg, ERR_INVALID, "%s must be %s", f->name, f->expected);
            }
            return ERR_OK;
        }
    }
    return err_format(c->errmsg, ERR_INVALID, "%s has an unknown or duplicate argument", h->name);
}

static enum err read_arguments(const struct handler *h, struct call *c)
{
    struct reader r = reader_of(c->request->args);
    uint32_t count = reader_peek(&r) == WIRE_MAP ? read_map(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        enum err e = read_argument(&r, h, c);
        if (e != ERR_OK) {
            return e;
        }
    }
    const unsigned missing = h->required & ~c->given;
    for (size_t i = 0; i < FIELDS_COUNT; i++) {
        if ((fields[i].field & missing) != 0) {
            return err_format(c->errmsg, ERR_INVALID, "%s is missing", fields[i].name);
        }
    }
    return ERR_OK;
}

/* ---- management ------------------------------------------------------------------------------ */

static void update_settings(const struct call *c, struct subscription *s)
{
    subscription_set_prefix(s, c->prefix);
    if ((c->given & MAX_BYTES) != 0) {
        s->max_bytes = c->max_bytes;
    }
    if ((c->given & ON_FULL) != 0) {
        s->drops = bytes_is(c->on_full, "drop");
    }
    if ((c->given & APP) != 0) {
        text_copy(s->app, sizeof s->app, c->app);
    }
}

static enum err subscribe(struct call *c)
{
    struct subscription s;
    bool exists = subscription_find(c->all->state, c->name, &s);
    if (!exists && c->all->count == SUBSCRIPTIONS_MAX) {
        return err_format(c->errmsg, ERR_QUOTA_EXCEEDED,
                          "cannot create more than %d subscriptions. Remove an unused one with "
                          "\"moonkeeper subscriptions delete NAME\"",
                          SUBSCRIPTIONS_MAX);
    }
    if (!exists) {
        s = (struct subscription){.id = c->request->at.index, .max_bytes = MAX_BYTES_DEFAULT};
        text_copy(s.name, sizeof s.name, c->name);
    }
    if (!exists || !c->if_absent) {
        update_settings(c, &s);
        subscription_save(c->all->state, &s);
        subscriptions_load(c->all);
    }
    write_map(c->result, 2);
    write_u64_field(c->result, "acknowledged", s.acknowledged);
    write_u64_field(c->result, "id", s.id);
    return ERR_OK;
}

static enum err find_named(const struct call *c, struct subscription *out)
{
    if (!subscription_find(c->all->state, c->name, out)) {
        return err_format(c->errmsg, ERR_NOT_FOUND, "subscription %s does not exist", c->name);
    }
    return ERR_OK;
}

/* Deletes a bounded number of rows, and the subscription itself once it has none. If the caller
 * stops repeating the command before then, the subscriber sees the deleted rows as a gap. */
static enum err unsubscribe(struct call *c)
{
    struct subscription s;
    enum err e = find_named(c, &s);
    if (e != ERR_OK) {
        return e;
    }
    bool more = backlog_discard(c->all->state, &s, s.sequence);
    if (more) {
        subscription_save(c->all->state, &s);
    } else {
        subscription_delete(c->all->state, &s);
        subscriptions_load(c->all);
    }
    write_map(c->result, 1);
    write_bool_field(c->result, "more", more);
    return ERR_OK;
}

void subscriptions_write_status(const struct subscriptions *all, int64_t cluster_time_ms,
                                struct buffer *out)
{
    write_array(out, all->count);
    for (uint32_t i = 0; i < all->count; i++) {
        struct subscription s;
        subscription_find(all->state, all->at[i].name, &s);
        struct open_map map = map_begin(out);
        write_text_field(out, "name", s.name);
        write_text(out, "prefix");
        machine_kv_write_key(bytes_of(s.prefix, s.prefix_bytes), out);
        write_text_field(out, "app", s.app);
        write_text_field(out, "on_full", s.drops ? "drop" : "reject");
        write_u64_field(out, "max_bytes", s.max_bytes);
        write_u64_field(out, "bytes", s.bytes);
        write_u64_field(out, "lag", s.sequence - s.acknowledged);
        write_u64_field(out, "lag_ms", backlog_age_ms(all->state, &s, cluster_time_ms));
        write_u64_field(out, "dropped", s.dropped);
        write_bool_field(out, "has_gap", s.last_dropped > s.acknowledged);
        map_end(map);
    }
}

static enum err list_subscriptions(struct call *c)
{
    subscriptions_write_status(c->all, c->request->at.cluster_time_ms, c->result);
    return ERR_OK;
}

/* ---- consumption ----------------------------------------------------------------------------- */

/* Finds the subscription and checks that the caller is still its subscriber. */
static enum err find_owned(const struct call *c, struct subscription *out)
{
    enum err e = find_named(c, out);
    if (e != ERR_OK) {
        return e;
    }
    if (out->id != c->id) {
        return err_format(c->errmsg, ERR_FENCED, "subscription %s was deleted and created again",
                          c->name);
    }
    if (strcmp(out->app, c->app) != 0) {
        return err_format(c->errmsg, ERR_CONFLICT, "application %s has taken over subscription %s",
                          out->app, c->name);
    }
    return ERR_OK;
}

static enum err read_backlog(struct call *c)
{
    struct subscription s;
    enum err e = find_owned(c, &s);
    if (e == ERR_OK) {
        backlog_read(c->all->state, &s, c->limit, c->result);
    }
    return e;
}

static enum err acknowledge(struct call *c)
{
    if (c->request->fence == 0) {
        return err_format(c->errmsg, ERR_FENCED, "an acknowledgment requires a leadership token");
    }
    struct subscription s;
    enum err e = find_owned(c, &s);
    if (e != ERR_OK) {
        return e;
    }
    if (c->sequence > s.sequence) {
        return err_format(c->errmsg, ERR_INVALID, "cannot acknowledge a future change");
    }
    bool has_more_rows = backlog_discard(c->all->state, &s, c->sequence);
    if (has_more_rows) { /* run_command() rolls back the partial deletion. */
        return err_format(c->errmsg, ERR_TOO_LARGE, "cannot acknowledge more than %d commands",
                          BACKLOG_DISCARD_ROWS_MAX);
    }
    s.acknowledged = max_u64(s.acknowledged, c->sequence);
    subscription_save(c->all->state, &s);
    const uint32_t i = subscriptions_find(c->all, s.name);
    if (i < c->all->count) {
        c->all->at[i].activity.acknowledged_ms = c->request->at.cluster_time_ms;
    }
    write_map(c->result, 0);
    return ERR_OK;
}

/* ---- dispatch -------------------------------------------------------------------------------- */

static const struct handler *find_handler(const struct subscriptions_request *request)
{
    static const struct handler handlers[] = {
        {"subscribe", false, NAME | PREFIX, MAX_BYTES | ON_FULL | APP | IF_ABSENT, subscribe},
        {"unsubscribe", false, NAME, 0, unsubscribe},
        {"acknowledge", false, NAME | ID | APP | SEQUENCE, 0, acknowledge},
        {"backlog", true, NAME | ID | APP | LIMIT, 0, read_backlog},
        {"subscriptions", true, 0, 0, list_subscriptions},
    };
    for (size_t i = 0; i < sizeof handlers / sizeof *handlers; i++) {
        if (handlers[i].is_query == request->is_query &&
            bytes_is(request->name, handlers[i].name)) {
            return &handlers[i];
        }
    }
    return NULL;
}

bool subscriptions_can_handle(const struct subscriptions_request *request)
{
    return find_handler(request) != NULL;
}

/* Runs a command in a transaction. A rollback does not restore the index in c->all, so a command
 * must update it only when it can no longer fail. */
static enum err run_command(const struct handler *h, struct call *c)
{
    state_begin(c->all->state);
    enum err e = h->run(c);
    if (e == ERR_OK) {
        state_commit(c->all->state);
    } else {
        state_rollback(c->all->state);
    }
    return e;
}

enum err subscriptions_handle(struct subscriptions *all,
                              const struct subscriptions_request *request, struct buffer *result,
                              struct errmsg *errmsg)
{
    const struct handler *h = find_handler(request);
    ASSERT(h != NULL);
    struct call c = {.all = all, .request = request, .result = result, .errmsg = errmsg};
    enum err e = read_arguments(h, &c);
    if (e == ERR_OK) {
        e = h->is_query ? h->run(&c) : run_command(h, &c);
    }
    if (e != ERR_OK) {
        write_nil(result);
    }
    return e;
}
