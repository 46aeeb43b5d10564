/* What commands and queries of kv need (lua/moonkeeper/machines/kv.sm.lua says what they do). */
#include <string.h>

#include "rights/internal.h"
#include "wire/reader.h"

/* The arguments that say what it is about ... */
enum field { KEY, PREFIX, FROM, TO, NAME, FENCE, OP, OPS, OTHERWISE, COMPARE, FIELDS };
/* ... and those that do not. Leases are looked at when the command is applied: they have owners. */
static const char *const fields[] = {
    [KEY] = "key",
    [PREFIX] = "prefix",
    [FROM] = "from",
    [TO] = "to",
    [NAME] = "name",
    [FENCE] = "fence",
    [OP] = "op",
    [OPS] = "ops",
    [OTHERWISE] = "otherwise",
    [COMPARE] = "compare",
    "value",
    "if_version",
    "lease",
    "keep_value",
    "keep_lease",
    "previous",
    "after",
    "limit",
    "keys_only",
    "count_only",
    "token",
    "version",
    "created",
    "changes",
    "id",
    "ttl_ms",
    "keys",
    "group",
};
enum { FIELDS_KNOWN = sizeof fields / sizeof *fields };

struct arguments {
    struct bytes at[FIELDS_KNOWN]; /* each encoded; empty: not given */
};

/* Bounds the time of one check. A value costs one unit each time it is scanned, which happens twice
 * for every transaction that encloses it. */
enum { WORK_MAX = 600000, WORK_PER_MAP = 200 };

struct check {
    const struct user *user;
    struct why *why;
    uint64_t *work; /* units spent so far */
};

static enum err refuse(const struct check *c, const char *what)
{
    return err_why(c->why, ERR_DENIED, "%s; only who has the right \"admin\" may send that", what);
}

/* Errors: DENIED (an unknown or duplicate argument), TOO_LARGE (WORK_MAX is exceeded). */
static enum err read_arguments(const struct check *c, struct bytes encoded, struct arguments *a)
{
    struct reader r = reader_of(encoded);
    enum wire_type type = reader_peek(&r);
    *a = (struct arguments){0};
    *c->work += WORK_PER_MAP;
    if (*c->work > WORK_MAX) {
        return err_why(c->why, ERR_TOO_LARGE,
                       "cannot check permissions: the transaction is too complex. Split it.");
    }
    if (type == WIRE_NIL || type == WIRE_NONE || (type == WIRE_ARRAY && read_array(&r) == 0)) {
        return ERR_OK; /* an empty Lua table looks like an array */
    }
    uint32_t count = type == WIRE_MAP ? read_map(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        struct bytes name = read_str_or_bin(&r, SIZE_MAX);
        const uint8_t *value = r.at;
        *c->work += read_skip(&r);
        size_t field = 0;
        while (field < FIELDS_KNOWN && !bytes_is(name, fields[field])) {
            field++;
        }
        if (r.err != ERR_OK || field == FIELDS_KNOWN || a->at[field].size > 0) {
            return refuse(c, "an argument is not known here, or is there twice");
        }
        a->at[field] = bytes_of(value, (size_t)(r.at - value));
    }
    return type == WIRE_MAP ? ERR_OK : refuse(c, "the arguments are no map");
}

/* Nil counts as not there, as it does in Lua. */
static bool is_given(struct bytes encoded)
{
    struct reader r = reader_of(encoded);
    return encoded.size > 0 && reader_peek(&r) != WIRE_NIL;
}

/* A text that is missing is empty. */
static enum err read_string(const struct check *c, struct bytes encoded, struct bytes *out)
{
    struct reader r = reader_of(encoded);
    *out = bytes_of("", 0);
    if (!is_given(encoded)) {
        return ERR_OK;
    }
    *out = read_str_or_bin(&r, SIZE_MAX);
    return r.err == ERR_OK ? ERR_OK : refuse(c, "a key is no text");
}

/* What all strings s with from <= s < to begin with. */
static struct bytes common_prefix(struct bytes from, struct bytes to)
{
    size_t size = 0;
    while (size < from.size && size < to.size && from.data[size] == to.data[size]) {
        size++;
    }
    bool is_next = size < from.size && size + 1 == to.size && from.data[size] + 1 == to.data[size];
    return bytes_of(from.data, size + is_next); /* "a/" and "a0" */
}

static enum err check_range(const struct check *c, const struct arguments *a, const char *right)
{
    struct bytes prefix, from, to;
    enum err e = read_string(c, a->at[PREFIX], &prefix);
    e = e != ERR_OK ? e : read_string(c, a->at[FROM], &from);
    e = e != ERR_OK ? e : read_string(c, a->at[TO], &to);
    if (e != ERR_OK) {
        return e;
    }
    struct bytes all = prefix.size > 0 ? prefix : common_prefix(from, to);
    bool has_guarded = strcmp(right, "write") == 0 && right_is_guarded_below(c->user, all);
    return user_require(c->user, has_guarded ? "admin" : right, all, c->why);
}

/* of: KEY, or PREFIX, which a number is put behind. */
static enum err check_key(const struct check *c, const struct arguments *a, enum field of,
                          const char *right)
{
    struct bytes key;
    enum err e = read_string(c, a->at[of], &key);
    return e != ERR_OK ? e : user_require(c->user, right, key, c->why);
}

/* Who raises a fence shuts out who holds the lock. */
static enum err check_fence(const struct check *c, struct bytes encoded)
{
    struct arguments fence;
    struct bytes name;
    enum err e = read_arguments(c, encoded, &fence);
    e = e != ERR_OK ? e : read_string(c, fence.at[NAME], &name);
    return e != ERR_OK ? e : user_require(c->user, "lock", name, c->why);
}

/* ---- commands and queries ------------------------------------------------------------------- */

static enum err check_operation(const struct check *c, struct bytes name, struct bytes encoded);

/* Each of a list. */
static enum err check_all(const struct check *c, struct bytes list,
                          enum err (*one)(const struct check *c, struct bytes encoded))
{
    struct reader r = reader_of(list);
    if (!is_given(list)) {
        return ERR_OK;
    }
    if (reader_peek(&r) != WIRE_ARRAY) {
        return refuse(c, "a transaction is no list");
    }
    uint32_t count = read_array(&r);
    enum err e = ERR_OK;
    for (uint32_t i = 0; i < count && e == ERR_OK; i++) {
        e = one(c, read_raw(&r));
    }
    return e;
}

static enum err check_comparison(const struct check *c, struct bytes encoded)
{
    struct arguments a;
    enum err e = read_arguments(c, encoded, &a);
    if (e != ERR_OK) {
        return e;
    }
    return is_given(a.at[KEY]) ? check_key(c, &a, KEY, "read") : check_range(c, &a, "read");
}

static enum err check_one_of_many(const struct check *c, struct bytes encoded)
{
    struct arguments a;
    struct bytes name;
    enum err e = read_arguments(c, encoded, &a);
    e = e != ERR_OK ? e : read_string(c, a.at[OP], &name);
    return e != ERR_OK ? e : check_operation(c, name, encoded);
}

static enum err check_transaction(const struct check *c, const struct arguments *a)
{
    enum err e = check_all(c, a->at[COMPARE], check_comparison);
    e = e != ERR_OK ? e : check_all(c, a->at[OPS], check_one_of_many);
    return e != ERR_OK ? e : check_all(c, a->at[OTHERWISE], check_one_of_many);
}

/* What somebody may write can have a lease. Whose one is, the machine knows. */
static enum err check_lease(const struct check *c)
{
    bool writes = user_has_some(c->user, "write") || user_has_some(c->user, "lock") ||
                  user_has_some(c->user, "programs");
    return writes ? ERR_OK : user_require(c->user, "write", (struct bytes){0}, c->why);
}

static enum err check_operation(const struct check *c, struct bytes name, struct bytes encoded)
{
    static const struct {
        const char *name;
        enum { OF_KEY, OF_NEW_KEY, OF_RANGE, OF_FENCE, OF_LEASE, OF_ALL } of;
        const char *right;
    } operations[] = {
        {"set", OF_KEY, "write"},
        {"create", OF_NEW_KEY, "write"},
        {"delete", OF_KEY, "write"},
        {"delete_range", OF_RANGE, "write"},
        {"get", OF_KEY, "read"},
        {"list", OF_RANGE, "read"},
        {"fence", OF_FENCE, "lock"},
        {"lease_grant", OF_LEASE, "write"},
        {"lease_keep", OF_LEASE, "write"},
        {"lease_revoke", OF_LEASE, "write"},
        {"lease", OF_LEASE, "write"},
        {"leases", OF_RANGE, "read"},
        {"txn", OF_ALL, NULL},
    };
    size_t i = 0, count = sizeof operations / sizeof *operations;
    while (i < count && !bytes_is(name, operations[i].name)) {
        i++;
    }
    if (i == count) {
        return refuse(c, "kv may know this command, but the node does not know what it needs");
    }
    struct arguments a;
    enum err e = read_arguments(c, encoded, &a);
    if (e == ERR_OK && is_given(a.at[FENCE])) {
        e = check_fence(c, a.at[FENCE]);
    }
    if (e != ERR_OK) {
        return e;
    }
    switch (operations[i].of) {
    case OF_KEY:
        return check_key(c, &a, KEY, operations[i].right);
    case OF_NEW_KEY:
        return check_key(c, &a, PREFIX, operations[i].right);
    case OF_RANGE:
        return check_range(c, &a, operations[i].right);
    case OF_FENCE:
        return check_fence(c, encoded);
    case OF_LEASE:
        return check_lease(c);
    case OF_ALL:
        return check_transaction(c, &a);
    }
    return refuse(c, "this is no command");
}

enum err kv_check(const struct user *u, const struct machine_question *q, struct why *why)
{
    uint64_t work = 0;
    return check_operation(&(struct check){.user = u, .why = why, .work = &work}, q->name, q->args);
}
