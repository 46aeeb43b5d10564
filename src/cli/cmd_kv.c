/* moonkeeper kv: client for the built-in key-value store. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "cli/cli.h"
#include "cli/client.h"
#include "cli/kv_watch.h"
#include "cli/table.h"
#include "lua/json.h"
#include "wire/fence.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* ---- requests ------------------------------------------------------------------------------- */

enum { KEY_MAX = 1024 }; /* bytes; enforced by the state machine */
enum { CELL_MAX = 256 }; /* maximum value bytes shown in a table */

/* Starts a kv request. The caller appends args_count map pairs and then the options. */
static void kv_begin(struct buffer *params, const char *name, uint32_t args_count)
{
    write_array(params, 4);
    write_text(params, "kv");
    write_text(params, name);
    write_map(params, args_count);
}

static void end_query(const struct cli *cli, struct buffer *params, const char *level)
{
    client_write_options(cli, level != NULL, params);
    if (level != NULL) {
        write_text_field(params, "read", level);
    }
}

/* ---- get ------------------------------------------------------------------------------------ */

/* Prints strings and binary values verbatim, adding a newline only on a terminal. */
static int print_value(const struct cli *cli, struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    if (type != WIRE_STR && type != WIRE_BIN) {
        return client_print(cli, value);
    }
    struct bytes text = read_str_or_bin(&r, value.size);
    fwrite(text.data, 1, text.size, stdout);
    if (cli->output != OUTPUT_SIMPLE && isatty(STDOUT_FILENO)) {
        putchar('\n');
    }
    return EXIT_OK;
}

static int kv_get(struct cli *cli, int argc, char **argv)
{
    const char *level = NULL;
    const struct flag flags[] = {
        {"read", 0, "LEVEL", "linearizable (default), lease or local", &level, NULL},
    };
    const struct usage usage = {
        .synopsis = "kv get KEY",
        .description =
            "Print the value of KEY. Text and binary values are printed verbatim, others as JSON.\n"
            "Exits with 1 if the key does not exist.",
        .flags = flags,
        .flags_count = 1,
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer params = {0}, result = {0};
    kv_begin(&params, "get", 1);
    write_text_field(&params, "key", argv[0]);
    end_query(cli, &params, level);
    exit_code = client_request(cli, "query", buffer_bytes(&params), &result);
    if (exit_code == EXIT_OK && view_u64(buffer_bytes(&result), "version") == 0) {
        char errmsg[300];
        snprintf(errmsg, sizeof errmsg, "key \"%s\" not found", argv[0]);
        exit_code = cli_fail(cli, ERR_NOT_FOUND, errmsg, NULL);
    } else if (exit_code == EXIT_OK && cli->output != OUTPUT_JSON) {
        struct bytes value = view_get(buffer_bytes(&result), "value");
        exit_code = print_value(cli, value.size > 0 ? value : buffer_bytes(&result));
    } else if (exit_code == EXIT_OK) {
        exit_code = client_print(cli, buffer_bytes(&result));
    }
    buffer_close(&params);
    buffer_close(&result);
    return exit_code;
}

/* ---- put, del ------------------------------------------------------------------------------- */

#define FENCE_FLAG(text)                                                               \
    {                                                                                  \
        "fence", 0, "LOCK:TOKEN",                                                      \
            "fail if a newer holder of LOCK has written; omit LOCK: for a token from " \
            "lead",                                                                    \
            text, NULL                                                                 \
    }

/* Completes and proposes the command in params, then prints the result. For a lock fence, the
 * argument map must have one pair reserved. */
static int propose_change(struct cli *cli, struct buffer *params, const struct fence *fence,
                          const char *done)
{
    struct buffer result = {0};
    if (fence_is_argument(fence)) {
        fence_write(fence, params);
    }
    client_write_command_options(cli, fence_is_option(fence), NULL, params);
    if (fence_is_option(fence)) {
        fence_write(fence, params);
    }
    int exit_code = client_request(cli, "propose", buffer_bytes(params), &result);
    if (exit_code == EXIT_OK && cli->output == OUTPUT_JSON) {
        exit_code = client_print(cli, buffer_bytes(&result));
    } else if (exit_code == EXIT_OK && cli->output == OUTPUT_TABLE) {
        uint64_t version = view_u64(buffer_bytes(&result), "version");
        printf(version != 0 ? "%s (version %" PRIu64 ")\n" : "%s\n", done, version);
    }
    buffer_close(&result);
    return exit_code;
}

/* Encodes VALUE as text or JSON. */
static int add_value(const struct cli *cli, const char *argument, bool json, struct buffer *params)
{
    struct buffer text = {0};
    struct errmsg errmsg = {""};
    int exit_code = cli_read_argument(cli, argument, &text);
    if (exit_code == EXIT_OK && !json) {
        write_str(params, buffer_bytes(&text));
    } else if (exit_code == EXIT_OK && json_to_msgpack(buffer_bytes(&text), params, &errmsg)) {
        exit_code = cli_usage_error(cli, "VALUE: %s", errmsg.text);
    }
    buffer_close(&text);
    return exit_code;
}

static int kv_put(struct cli *cli, int argc, char **argv)
{
    const char *if_version = NULL, *fence_text = NULL;
    bool json = false;
    const struct flag flags[] = {
        FENCE_FLAG(&fence_text),
        {"if-version", 0, "N", "require this current version; 0 requires that KEY does not exist",
         &if_version, NULL},
        {"json", 0, NULL, "parse VALUE as JSON", NULL, &json},
    };
    const struct usage usage = {
        .synopsis = "kv put KEY VALUE",
        .description = "Set KEY to VALUE. If VALUE is -, read it from stdin. Exits with 6 if the\n"
                       "--if-version or --fence check fails.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 2,
        .arguments_max = 2,
    };
    int exit_code;
    uint64_t version = 0;
    struct fence fence;
    struct buffer params = {0};
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct errmsg errmsg = {""};
    if (fence_parse(fence_text, &fence, &errmsg) != ERR_OK) {
        return cli_usage_error(cli, "--fence: %s", errmsg.text);
    }
    if (if_version != NULL && !cli_parse_number(if_version, UINT64_MAX, &version)) {
        return cli_usage_error(cli, "invalid --if-version \"%s\": must be a non-negative integer",
                               if_version);
    }
    kv_begin(&params, "set", 2u + (if_version != NULL) + fence_is_argument(&fence));
    write_text_field(&params, "key", argv[0]);
    write_text(&params, "value");
    exit_code = add_value(cli, argv[1], json, &params);
    if (exit_code == EXIT_OK && if_version != NULL) {
        write_u64_field(&params, "if_version", version);
    }
    if (exit_code == EXIT_OK) {
        exit_code = propose_change(cli, &params, &fence, "ok");
    }
    buffer_close(&params);
    return exit_code;
}

/* Deletes all keys with the prefix, in batches. */
static int delete_all(struct cli *cli, const char *prefix)
{
    enum { BATCH_SIZE = 1000 };
    uint64_t deleted = 0;
    bool more = true;
    int exit_code = EXIT_OK;
    while (more && exit_code == EXIT_OK) {
        struct buffer params = {0}, result = {0};
        kv_begin(&params, "delete_range", 2);
        write_text_field(&params, "prefix", prefix);
        write_u64_field(&params, "limit", BATCH_SIZE);
        client_write_command_options(cli, 0, NULL, &params);
        exit_code = client_request(cli, "propose", buffer_bytes(&params), &result);
        if (exit_code == EXIT_OK) {
            struct bytes reply = buffer_bytes(&result);
            deleted += view_count(view_get(reply, "deleted"));
            more = view_bool(reply, "more");
        }
        buffer_close(&params);
        buffer_close(&result);
    }
    if (exit_code == EXIT_OK || deleted > 0) {
        printf(cli->output == OUTPUT_JSON ? "{\"deleted\":%" PRIu64 "}\n" : "%" PRIu64 " deleted\n",
               deleted);
    }
    return exit_code;
}

static int kv_del(struct cli *cli, int argc, char **argv)
{
    const char *fence_text = NULL;
    bool prefix = false;
    const struct flag flags[] = {
        FENCE_FLAG(&fence_text),
        {"prefix", 0, NULL, "delete all keys that start with KEY", NULL, &prefix},
    };
    const struct usage usage = {
        .synopsis = "kv del KEY",
        .description =
            "Delete KEY. A missing key is not an error. Exits with 6 if the --fence check fails.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    struct fence fence;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct errmsg errmsg = {""};
    if (fence_parse(fence_text, &fence, &errmsg) != ERR_OK) {
        return cli_usage_error(cli, "--fence: %s", errmsg.text);
    }
    if (prefix && fence.token != 0) {
        return cli_usage_error(cli, "--prefix is not atomic and cannot be combined with --fence");
    }
    if (prefix) {
        return delete_all(cli, argv[0]);
    }
    struct buffer params = {0};
    kv_begin(&params, "delete", 1u + fence_is_argument(&fence));
    write_text_field(&params, "key", argv[0]);
    exit_code = propose_change(cli, &params, &fence, "ok");
    buffer_close(&params);
    return exit_code;
}

/* ---- list ----------------------------------------------------------------------------------- */

/* Adds a table cell, formatting non-text values as JSON. */
static void add_cell(struct table *t, struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    struct bytes text = {0};
    struct buffer json = {0};
    bool plain = type == WIRE_STR || type == WIRE_BIN;
    if (plain) {
        text = read_str_or_bin(&r, value.size);
        plain = text.size > 0 && text_is_utf8(text) && memchr(text.data, 0, text.size) == NULL;
    }
    if (!plain) {
        json_from_msgpack(value, &(struct json_style){.lenient = true}, &json, NULL);
        text = buffer_bytes(&json);
    }
    size_t size = text.size < CELL_MAX ? text.size : CELL_MAX;
    while (size < text.size && (text.data[size] & 0xc0) == 0x80) {
        size--; /* Do not split a UTF-8 sequence. */
    }
    table_cell(t, TABLE_PLAIN, "%.*s", (int)size, (const char *)text.data);
    buffer_close(&json);
}

static void add_items(const struct cli *cli, struct table *t, struct bytes items)
{
    for (uint32_t i = 0; i < view_count(items); i++) {
        struct bytes item = view_at(items, i), key = view_get(item, "key");
        if (cli->output == OUTPUT_SIMPLE) {
            struct reader r = reader_of(key);
            struct bytes text = read_str_or_bin(&r, KEY_MAX);
            fwrite(text.data, 1, text.size, stdout);
            putchar('\n');
            continue;
        }
        add_cell(t, key);
        table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(item, "version"));
        add_cell(t, view_get(item, "value"));
    }
}

struct list_request {
    const char *prefix, *level;
    const char *limit_text; /* NULL: unlimited */
    bool keys_only, count_only;
    uint64_t limit;
    uint8_t after[KEY_MAX]; /* begin after this key */
    size_t after_size;      /* 0: start at the first key */
};

/* Fetches one page of keys. */
static int list_page(const struct cli *cli, const struct list_request *q, struct buffer *result)
{
    struct buffer params = {0};
    kv_begin(&params, "list", 3u + (q->limit_text != NULL) + (q->after_size > 0));
    write_bool_field(&params, "keys_only", q->keys_only);
    write_bool_field(&params, "count_only", q->count_only);
    write_text_field(&params, "prefix", q->prefix);
    if (q->limit_text != NULL) {
        write_u64_field(&params, "limit", q->limit);
    }
    if (q->after_size > 0) {
        write_text(&params, "after");
        write_str(&params, bytes_of(q->after, q->after_size));
    }
    end_query(cli, &params, q->level);
    int exit_code = client_request(cli, "query", buffer_bytes(&params), result);
    buffer_close(&params);
    return exit_code;
}

static void set_cursor(struct list_request *q, struct bytes next)
{
    struct reader r = reader_of(next);
    struct bytes key = {0};
    if (!view_is_nil(next)) {
        key = read_str_or_bin(&r, KEY_MAX);
    }
    if (key.size > 0) {
        memcpy(q->after, key.data, key.size);
    }
    q->after_size = key.size;
}

/* Fetches and prints all pages. */
static int list_all(const struct cli *cli, struct list_request *q)
{
    struct table *t = table_new("KEY|>VERSION|VALUE", cli->color);
    int exit_code;
    bool more;
    do {
        struct buffer result = {0};
        exit_code = list_page(cli, q, &result);
        more = false;
        if (exit_code == EXIT_OK) {
            add_items(cli, t, view_get(buffer_bytes(&result), "items"));
            set_cursor(q, view_get(buffer_bytes(&result), "next"));
            more = q->limit_text == NULL && q->after_size > 0;
        }
        buffer_close(&result);
    } while (more);
    if (exit_code == EXIT_OK && cli->output == OUTPUT_TABLE) {
        table_print(t, stdout);
    }
    table_free(t);
    return exit_code;
}

static int count_all(const struct cli *cli, struct list_request *q)
{
    uint64_t count = 0;
    int exit_code;
    do {
        struct buffer result = {0};
        exit_code = list_page(cli, q, &result);
        if (exit_code == EXIT_OK) {
            count += view_u64(buffer_bytes(&result), "count");
            set_cursor(q, view_get(buffer_bytes(&result), "next"));
        }
        buffer_close(&result);
    } while (exit_code == EXIT_OK && q->after_size > 0);
    if (exit_code == EXIT_OK) {
        printf(cli->output == OUTPUT_JSON ? "{\"count\":%" PRIu64 "}\n" : "%" PRIu64 "\n", count);
    }
    return exit_code;
}

static int kv_list(struct cli *cli, int argc, char **argv)
{
    const char *after = NULL;
    struct list_request q = {0};
    const struct flag flags[] = {
        {"limit", 0, "N", "maximum number of keys", &q.limit_text, NULL},
        {"after", 0, "KEY", "begin after this key", &after, NULL},
        {"count", 0, NULL, "print only the number of keys", NULL, &q.count_only},
        {"read", 0, "LEVEL", "linearizable (default), lease or local", &q.level, NULL},
    };
    const struct usage usage = {
        .synopsis = "kv list [PREFIX]",
        .description =
            "List keys that start with PREFIX, in order, with their values. With -o json, print\n"
            "one page; pass its \"next\" field to --after to get the following page.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 1,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    if (q.limit_text != NULL && !cli_parse_number(q.limit_text, UINT64_MAX, &q.limit)) {
        return cli_usage_error(cli, "invalid --limit \"%s\": must be a non-negative integer",
                               q.limit_text);
    }
    if (after != NULL && strlen(after) > KEY_MAX) {
        return cli_usage_error(cli, "--after exceeds the maximum key length");
    }
    if (after != NULL) {
        q.after_size = strlen(after);
        memcpy(q.after, after, q.after_size);
    }
    q.prefix = count == 1 ? argv[0] : "";
    if (q.count_only && q.limit_text != NULL) {
        return cli_usage_error(cli, "--count cannot be combined with --limit");
    }
    if (q.count_only) {
        return count_all(cli, &q);
    }
    if (cli->output != OUTPUT_JSON) {
        q.keys_only = cli->output == OUTPUT_SIMPLE;
        return list_all(cli, &q);
    }
    struct buffer result = {0};
    exit_code = list_page(cli, &q, &result);
    if (exit_code == EXIT_OK) {
        exit_code = client_print(cli, buffer_bytes(&result));
    }
    buffer_close(&result);
    return exit_code;
}

/* ---- subcommand ------------------------------------------------------------------------------ */

int cmd_kv(struct cli *cli, int argc, char **argv)
{
    static const struct cli_action actions[] = {
        {"get", "kv get", kv_get, "KEY", "print a value"},
        {"put", "kv put", kv_put, "KEY VALUE", "write a value, optionally checking its version"},
        {"del", "kv del", kv_del, "KEY", "delete a key"},
        {"list", "kv list", kv_list, "[PREFIX]", "list keys and values in order"},
        {"watch", "kv watch", kv_watch, "[PREFIX]", "stream changes"},
    };
    const struct usage usage = {
        .synopsis = "kv get|put|del|list|watch ...",
        .description = "Access the built-in key-value store.",
        .actions = actions,
        .actions_count = sizeof actions / sizeof actions[0],
        .arguments_min = 1,
        .arguments_max = 64,
    };
    return cli_run_action(cli, argc, argv, &usage);
}
