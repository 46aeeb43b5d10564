#include "node/kv/kv_query.h"

#include "wire/reader.h"

enum { NAME_BYTES_MAX = 64 };

enum argument_type { STRING, NUMBER, FLAG, SORT };

static const char *const type_names[] = {
    [STRING] = "a string",
    [NUMBER] = "a non-negative integer",
    [FLAG] = "true or false",
    [SORT] = "\"key\", \"changes\", \"created\", \"version\" or \"value\"",
};

/* clang-format off */
#define ARGUMENT(name, type) {#name, type, offsetof(struct kv_query, name)}
/* clang-format on */

static const struct argument {
    const char *name;
    enum argument_type type;
    size_t offset;
} arguments[] = {
    ARGUMENT(key, STRING),         ARGUMENT(prefix, STRING),      ARGUMENT(from, STRING),
    ARGUMENT(to, STRING),          ARGUMENT(after, STRING),       ARGUMENT(revision, NUMBER),
    ARGUMENT(limit, NUMBER),       ARGUMENT(min_version, NUMBER), ARGUMENT(max_version, NUMBER),
    ARGUMENT(min_created, NUMBER), ARGUMENT(max_created, NUMBER), ARGUMENT(sort, SORT),
    ARGUMENT(descending, FLAG),    ARGUMENT(keys_only, FLAG),     ARGUMENT(count, FLAG),
    ARGUMENT(count_only, FLAG),    ARGUMENT(packed, FLAG),        ARGUMENT(prepare, FLAG),
};
enum { ARGUMENTS = sizeof arguments / sizeof *arguments };

static const struct argument *find_argument(struct bytes name)
{
    for (size_t i = 0; i < ARGUMENTS; i++) {
        if (bytes_is(name, arguments[i].name)) {
            return &arguments[i];
        }
    }
    return NULL;
}

static enum kv_sort read_sort(struct reader *r)
{
    static const char *const names[] = {
        [KV_SORT_KEY] = "key",         [KV_SORT_CHANGES] = "changes", [KV_SORT_CREATED] = "created",
        [KV_SORT_VERSION] = "version", [KV_SORT_VALUE] = "value",
    };
    struct bytes name = read_str_or_bin(r, NAME_BYTES_MAX);
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        if (bytes_is(name, names[i])) {
            return (enum kv_sort)i;
        }
    }
    reader_fail(r, ERR_INVALID);
    return KV_SORT_KEY;
}

static void read_value(struct reader *r, const struct argument *a, struct kv_query *out)
{
    void *field = (char *)out + a->offset;
    if (reader_peek(r) == WIRE_NIL) {
        read_nil(r);
        return;
    }
    switch (a->type) {
    case STRING:
        *(struct bytes *)field = read_str_or_bin(r, SIZE_MAX);
        break;
    case NUMBER:
        *(uint64_t *)field = read_u64(r);
        break;
    case FLAG:
        *(bool *)field = read_bool(r);
        break;
    case SORT:
        *(enum kv_sort *)field = read_sort(r);
        break;
    }
}

enum err kv_query_parse(struct bytes args, struct kv_query *out, struct errmsg *errmsg)
{
    *out = (struct kv_query){0};
    struct reader r = reader_of(args);
    uint32_t count = read_map(&r);
    if (r.err != ERR_OK || count > ARGUMENTS) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot read the range: expected a map such as {prefix = \"a/\"}");
    }
    for (uint32_t i = 0; i < count; i++) {
        struct bytes name = read_str_or_bin(&r, NAME_BYTES_MAX);
        const struct argument *a = find_argument(name);
        if (a == NULL) {
            return err_format(errmsg, ERR_INVALID,
                              "cannot read the range: unknown argument \"%.*s\"", (int)name.size,
                              name.size > 0 ? (const char *)name.data : "");
        }
        read_value(&r, a, out);
        if (r.err != ERR_OK) {
            return err_format(errmsg, ERR_INVALID, "cannot read the range: %s must be %s", a->name,
                              type_names[a->type]);
        }
    }
    /* The permission check looks at only one way of naming the keys, so a request that combined
     * several could read keys that were not checked. */
    bool has_bounds = out->from.data != NULL || out->to.data != NULL;
    if ((out->key.data != NULL) + (out->prefix.data != NULL) + has_bounds > 1) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot read the range: use only one of key, prefix, or from and to");
    }
    if (out->count_only) {
        out->count = true;
    }
    return ERR_OK;
}
