#include "auth/actions.h"

#include <string.h>

#include "auth/internal.h"
#include "base/json_text.h"
#include "base/match.h"
#include "base/min.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { RECORD_BYTES_MAX = 16 << 10 }; /* Scripts on every node keep control records in memory. */

/* A kv command, or an operation in a transaction. */
struct operation {
    struct bytes name, key, prefix, from, to; /* decoded strings */
    struct bytes value;                       /* encoded */
    struct bytes ops, otherwise;              /* encoded branches of a transaction */
    bool is_conditional;                      /* requires an existing version */
    bool expires_or_keeps_value;              /* has lease, ttl_ms or keep_value */
};

/* Facts that the operations of one kv command have revealed so far. A record is a control
 * record. */
struct inspection {
    const struct user *user;
    int64_t wall_ms;
    struct admin_action *action;
    bool has_records;
    bool has_invalid_record;   /* A record is too large, can expire, or has keep_value. */
    bool is_forced;            /* A record bypasses a host that may still run a service. */
    bool has_unaudited_record; /* Earlier keys push a record's key out of the subject. */
};

static struct bytes decode_string(struct bytes encoded)
{
    struct reader r = reader_of(encoded);
    return read_str_or_bin(&r, SIZE_MAX);
}

static bool has_type(struct bytes encoded, enum wire_type type)
{
    struct reader r = reader_of(encoded);
    return reader_peek(&r) == type;
}

static bool contains(struct bytes text, const char *part)
{
    return text.size > 0 && memmem(text.data, text.size, part, strlen(part)) != NULL;
}

/* Stands for the name of an operation within a transaction, which the argument `op` supplies. */
static const struct bytes name_in_arguments = {0};

/* Decodes the arguments of an operation. For an operation without a single key, `key` becomes the
 * prefix of the affected keys. Malformed arguments are not reported, because the state machine
 * rejects them. */
static struct operation read_operation(struct bytes name, struct bytes args)
{
    struct operation o = {.name = name};
    struct reader r = reader_of(args);
    for (uint32_t left = read_map(&r); left > 0 && r.err == ERR_OK; left--) {
        const struct bytes field = read_str_or_bin(&r, SIZE_MAX), value = read_raw(&r);
        if (bytes_is(field, "key")) {
            o.key = decode_string(value);
        } else if (bytes_is(field, "value")) {
            o.value = value;
        } else if (bytes_is(field, "op") && name.size == 0) {
            o.name = decode_string(value);
        } else if (bytes_is(field, "prefix")) {
            o.prefix = decode_string(value);
        } else if (bytes_is(field, "from")) {
            o.from = decode_string(value);
        } else if (bytes_is(field, "to")) {
            o.to = decode_string(value);
        } else if (bytes_is(field, "ops")) {
            o.ops = value;
        } else if (bytes_is(field, "otherwise")) {
            o.otherwise = value;
        } else if (bytes_is(field, "if_version")) {
            o.is_conditional = view_as_u64(value) != 0;
        } else if (bytes_is(field, "lease") || bytes_is(field, "ttl_ms") ||
                   bytes_is(field, "keep_value")) {
            o.expires_or_keeps_value = true;
        }
    }
    if (bytes_is(o.name, "create") || bytes_is(o.name, "delete_range")) {
        o.key = o.prefix.size > 0 ? o.prefix : kv_common_prefix(o.from, o.to);
    }
    return o;
}

/* Returns true if the value of this key names the user who wrote it. */
static bool is_record_key(struct bytes key)
{
    return starts_with(key, CONTROL_PREFIX);
}

static bool writes_record(const struct operation *o)
{
    static const char *const writes[] = {"set", "add", "create", NULL};
    return is_one_of(o->name, writes) && is_record_key(o->key);
}

static bool is_administrative(const struct user *u, const struct operation *o)
{
    if (bytes_is(o->name, "delete_range")) {
        return key_is_protected(u, o->key) || prefix_has_protected_keys(u, o->key);
    }
    bool is_intervention =
        bytes_is(o->name, "delete") || (bytes_is(o->name, "set") && o->is_conditional);
    return writes_record(o) || (is_intervention && key_is_protected(u, o->key));
}

/* Marks the action as administrative, and adds the key to its space-separated subject. */
static void add_administrative_key(struct inspection *in, struct bytes key)
{
    struct admin_action *a = in->action;
    const bool has_earlier_key = a->is_administrative;
    a->is_administrative = true;
    buffer_add_format(&a->subject, "%s", has_earlier_key ? " " : "");
    buffer_add_bytes(&a->subject, key);
    if (has_earlier_key && is_record_key(key) && a->subject.size > ADMIN_ACTION_SUBJECT_BYTES_MAX) {
        in->has_unaudited_record = true;
    }
}

static void inspect_operation(struct inspection *in, const struct operation *o);

static void inspect_branch(struct inspection *in, struct bytes branch)
{
    struct reader r = reader_of(branch);
    for (uint32_t left = read_array(&r); left > 0 && r.err == ERR_OK; left--) {
        const struct operation nested = read_operation(name_in_arguments, read_raw(&r));
        inspect_operation(in, &nested);
    }
}

/* Adds an operation to the inspection. Both branches of a transaction count, because the branch
 * that will run is not known yet. */
static void inspect_operation(struct inspection *in, const struct operation *o)
{
    if (is_administrative(in->user, o)) {
        add_administrative_key(in, o->key);
    }
    if (writes_record(o)) {
        in->has_records = true;
        in->is_forced |= view_get(o->value, "is_forced").size > 0;
        in->has_invalid_record |= o->expires_or_keeps_value || o->value.size > RECORD_BYTES_MAX;
    }
    if (bytes_is(o->name, "txn")) {
        inspect_branch(in, o->ops);
        inspect_branch(in, o->otherwise);
    }
}

/* ---- stamping -------------------------------------------------------------------------------- */

struct bytes admin_action_user_name(const struct user *u)
{
    if (u->name.size > 0) {
        return u->name;
    }
    return bytes_of_string(u->is_owner ? "a local administrator" : "an anonymous client");
}

bool is_local_login(const struct user *u, struct bytes name)
{
    return u->is_owner && contains(name, " (local)");
}

/* Copies a record, replacing its fields `user` and `at_ms` so that a client cannot forge them. Only
 * a name that is_local_login() accepts is kept. */
static void stamp_record(const struct inspection *in, struct bytes record, struct buffer *out)
{
    struct bytes user = admin_action_user_name(in->user);
    struct reader r = reader_of(record);
    struct open_map map = map_begin(out);
    for (uint32_t left = read_map(&r); left > 0; left--) {
        const struct bytes field = read_raw(&r), value = read_raw(&r), name = decode_string(field);
        if (bytes_is(name, "user") && is_local_login(in->user, decode_string(value))) {
            user = decode_string(value);
        } else if (!bytes_is(name, "user") && !bytes_is(name, "at_ms")) {
            write_raw(out, field);
            write_raw(out, value);
        }
    }
    write_text(out, "user");
    write_str(out, user);
    write_text(out, "at_ms");
    write_i64(out, in->wall_ms);
    map_end(map);
}

/* Copies the arguments of an operation, stamping every record that it writes. */
static void stamp_operation(const struct inspection *in, struct bytes name, struct bytes args,
                            struct buffer *out)
{
    if (!has_type(args, WIRE_MAP)) {
        write_raw(out, args);
        return;
    }
    const struct operation o = read_operation(name, args);
    struct reader r = reader_of(args);
    uint32_t count = read_map(&r);
    write_map(out, count);
    for (uint32_t i = 0; i < count; i++) {
        write_raw(out, read_raw(&r)); /* the name of the field */
        /* The fields of o point into args, so the address of a value identifies it. */
        bool is_branch = r.at == o.ops.data || r.at == o.otherwise.data;
        bool is_record = r.at == o.value.data && writes_record(&o);
        if (is_branch && reader_peek(&r) == WIRE_ARRAY) {
            uint32_t length = read_array(&r);
            write_array(out, length);
            for (uint32_t j = 0; j < length; j++) {
                stamp_operation(in, name_in_arguments, read_raw(&r), out);
            }
        } else if (is_record && reader_peek(&r) == WIRE_MAP) {
            stamp_record(in, read_raw(&r), out);
        } else {
            write_raw(out, read_raw(&r));
        }
    }
}

/* ---- commands -------------------------------------------------------------------------------- */

enum err admin_action_set_detail(struct admin_action *a, const char *name, struct bytes list,
                                 const char *separator, struct errmsg *errmsg)
{
    enum { DETAIL_BYTES_MAX = 5 << 10 }; /* holds the longest list of permissions */
    /* A state machine takes a map with the keys 1 to N for a list, in whatever order they arrive. */
    if (has_type(list, WIRE_MAP)) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot audit the request: the %s must be a list, not a map", name);
    }
    struct reader r = reader_of(list);
    const uint32_t count = read_array(&r);
    a->detail_name = name;
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        struct bytes text = decode_string(read_raw(&r));
        /* One byte above the limit suffices to trigger the truncation below. */
        text.size = min_u64(text.size, DETAIL_BYTES_MAX + 1);
        buffer_add_format(&a->detail, "%s", i > 0 ? separator : "");
        if (text.size == 0 || contains(text, separator) || contains(text, "\"")) {
            json_add_text(&a->detail, text);
        } else {
            buffer_add_bytes(&a->detail, text);
        }
        if (a->detail.size > DETAIL_BYTES_MAX) {
            a->detail.size = DETAIL_BYTES_MAX;
            buffer_add_format(&a->detail, " [truncated]");
            break;
        }
    }
    return ERR_OK;
}

/* Returns an argument as the state machine sees it. If its name is repeated, that is the last value,
 * whereas view_get() returns the first. */
static struct bytes find_argument(struct bytes args, const char *name)
{
    struct bytes found = {0};
    struct reader r = reader_of(args);
    for (uint32_t left = read_map(&r); left > 0 && r.err == ERR_OK; left--) {
        const struct bytes field = decode_string(read_raw(&r));
        const struct bytes value = read_raw(&r);
        if (bytes_is(field, name)) {
            found = value;
        }
    }
    return found;
}

bool admin_action_is_plain_write(const struct machine_request *q)
{
    if (!bytes_is(q->name, "set") || !bytes_is(q->machine, "kv")) {
        return false;
    }
    struct reader r = reader_of(q->args);
    const uint32_t count = read_map(&r);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        const struct bytes field = read_str_or_bin(&r, SIZE_MAX);
        if (bytes_is(field, "if_version")) {
            return false;
        }
        if (!bytes_is(field, "key")) {
            read_skip(&r);
        } else if (is_record_key(read_str_or_bin(&r, SIZE_MAX))) {
            return false;
        } else if (count == 2) {
            break; /* The other field is the value, or the command fails. */
        }
    }
    return true;
}

static bool is_admin_only(const struct machine_request *q)
{
    if (bytes_is(q->machine, "kv")) {
        return !kv_has_permission_rule(q->name);
    }
    return machine_requires_admin(q->machine) || starts_with(q->name, "mk.");
}

/* Implements admin_action_inspect() for the kv commands that are not reserved for
 * administrators. */
static enum err inspect_kv(const struct user *u, const struct machine_request *q, int64_t wall_ms,
                           struct admin_action *out, struct errmsg *errmsg)
{
    struct inspection in = {.user = u, .wall_ms = wall_ms, .action = out};
    const struct operation o = read_operation(q->name, q->args);
    inspect_operation(&in, &o);
    if (in.is_forced && !user_has_permission(u, "admin", (struct bytes){0})) {
        return user_require(u, "admin", (struct bytes){0}, errmsg);
    }
    if (in.has_invalid_record) {
        return err_format(
            errmsg, ERR_INVALID,
            "cannot write a control record with a lease or a TTL, with keep_value or with "
            "more than %d bytes",
            RECORD_BYTES_MAX);
    }
    if (in.has_unaudited_record) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot audit a transaction on control records whose keys exceed %d "
                          "bytes in total. Split it.",
                          ADMIN_ACTION_SUBJECT_BYTES_MAX);
    }
    if (in.has_records) {
        stamp_operation(&in, q->name, q->args, &out->args);
        out->is_control_record = writes_record(&o) && has_type(o.value, WIRE_MAP);
    }
    if (out->is_control_record) {
        out->state = decode_string(view_get(o.value, "state"));
        buffer_add_bytes(&out->description, decode_string(view_get(o.value, "action")));
    }
    return ERR_OK;
}

enum err admin_action_inspect(const struct user *u, const struct machine_request *q,
                              int64_t wall_ms, struct admin_action *out, struct errmsg *errmsg)
{
    if (bytes_is(q->machine, AUTH_JOBS_MACHINE)) {
        *out = (struct admin_action){0};
        return jobs_inspect(u, q, out, errmsg);
    }
    *out = (struct admin_action){.is_administrative = is_admin_only(q)};
    if (out->is_administrative) {
        /* An argument that the command does not have adds nothing. */
        buffer_add_bytes(&out->subject, decode_string(find_argument(q->args, "name")));
        buffer_add_bytes(&out->subject, decode_string(find_argument(q->args, "prefix")));
    }
    if (bytes_is(q->machine, AUTH_USERS_MACHINE)) {
        const struct bytes permissions = find_argument(q->args, "permissions");
        if (permissions.size > 0) {
            return admin_action_set_detail(out, "permissions", permissions, ", ", errmsg);
        }
    }
    if (out->is_administrative || !bytes_is(q->machine, "kv")) {
        return ERR_OK;
    }
    return inspect_kv(u, q, wall_ms, out, errmsg);
}

void admin_action_close(struct admin_action *a)
{
    buffer_close(&a->description);
    buffer_close(&a->subject);
    buffer_close(&a->detail);
    buffer_close(&a->args);
}
