/* Randomized test of kv authorization. No command that auth/kv.c allows, even a malformed one, may
 * modify or reveal a key outside the user's permissions. */
#include "machine_fixture.h"

#include "auth/permissions.h"
#include "base/rng.h"
#include "wire/view.h"

enum { COMMANDS = 100000 };

static const char *const allowed_keys[] = {"a/1", "a/2", "lock/a/1"};
/* The first GUARDED keys require more than write permission. */
static const char *const forbidden_keys[] = {"tasks/1", "lock/b/1", "a", "a0", "b/1", "t", "~"};
enum { GUARDED = 2, FORBIDDEN = sizeof forbidden_keys / sizeof *forbidden_keys };

static uint32_t random_below(struct rng *rng, uint32_t count)
{
    return (uint32_t)rng_range(rng, 0, count);
}

static void generate_key(struct rng *rng, struct buffer *out)
{
    static const char *const all[] = {"a/1",   "a/2",      "a/",      "a/",     "a0",
                                      "a",     "b/1",      "b/",      "",       "lock",
                                      "lock/", "lock/a/1", "lock/a/", "tasks/", "t"};
    const char *key = all[random_below(rng, 4) > 0 ? random_below(rng, 5)
                                                   : random_below(rng, sizeof all / sizeof *all)];
    switch (random_below(rng, 30)) {
    case 0:
        write_nil(out);
        return;
    case 1:
        write_u64(out, 1);
        return;
    case 2:
        write_bin(out, bytes_of_string(key));
        return;
    default:
        write_text(out, key);
    }
}

static void generate_map(struct rng *rng, const char *op, uint32_t depth, struct buffer *out);

static void generate_list(struct rng *rng, bool compares, uint32_t depth, struct buffer *out)
{
    static const char *const ops[] = {"set",  "add",    "delete",       "get",
                                      "list", "create", "delete_range", "txn"};
    uint32_t count = random_below(rng, 3);
    if (random_below(rng, 30) == 0) { /* Lua also treats this map as a list. */
        write_map(out, 1);
        write_u64(out, 1);
        count = 1;
    } else {
        write_array(out, count);
    }
    for (uint32_t i = 0; i < count; i++) {
        generate_map(rng, compares ? "=" : ops[random_below(rng, depth > 2 ? 7 : 8)], depth + 1,
                     out);
    }
}

static void generate_field(struct rng *rng, const char *name, uint32_t depth, struct buffer *out)
{
    write_text(out, name);
    if (strcmp(name, "ops") == 0 || strcmp(name, "otherwise") == 0 ||
        strcmp(name, "compare") == 0) {
        generate_list(rng, strcmp(name, "compare") == 0, depth, out);
    } else if (strcmp(name, "fence") == 0) {
        write_map(out, 2);
        write_text_field(out, "name", random_below(rng, 2) == 0 ? "a" : "b");
        write_u64_field(out, "token", 1 + random_below(rng, 3));
    } else if (strcmp(name, "version") == 0 || strcmp(name, "limit") == 0 ||
               strcmp(name, "amount") == 0) {
        write_u64(out, random_below(rng, 3));
    } else if (strcmp(name, "previous") == 0) {
        write_bool(out, true);
    } else {
        generate_key(rng, out);
    }
}

/* Generates mostly valid arguments for the operation. Any field may be duplicated. */
static void generate_map(struct rng *rng, const char *op, uint32_t depth, struct buffer *out)
{
    static const struct {
        const char *name, *of; /* Field name and the operations that accept it. */
    } fields[] = {
        {"key", "set add delete get ="},
        {"prefix", "create list delete_range ="},
        {"from", "list delete_range"},
        {"to", "list delete_range"},
        {"after", "list"},
        {"value", "set create"},
        {"previous", "set delete"},
        {"fence", "set add delete"},
        {"amount", "add"},
        {"ops", "txn"},
        {"otherwise", "txn"},
        {"compare", "txn"},
        {"version", "="},
        {"limit", "delete_range list"},
    };
    const char *chosen[2 * sizeof fields / sizeof *fields];
    uint32_t count = 0;
    for (size_t i = 0; i < sizeof fields / sizeof *fields; i++) {
        bool fits = strstr(fields[i].of, op) != NULL;
        for (int twice = 0; twice < 2; twice++) {
            if (random_below(rng, 100) < (twice > 0 ? 1u : fits ? 60u : 1u)) {
                chosen[count++] = fields[i].name;
            }
        }
    }
    write_map(out, count + (depth > 0));
    for (uint32_t i = 0; i < count; i++) {
        generate_field(rng, chosen[i], depth, out);
    }
    if (depth > 0) {
        write_text_field(out, "op", op);
    }
}

/* Formats the contents of the forbidden keys. */
static void dump_forbidden_keys(struct host *h, size_t count, struct buffer *out)
{
    buffer_clear(out);
    for (size_t i = 0; i < count; i++) {
        struct buffer args = {0};
        write_map(&args, 1);
        write_text_field(&args, "key", forbidden_keys[i]);
        const struct machine_query q = {.machine = bytes_of_string("kv"),
                                        .name = bytes_of_string("get"),
                                        .args = buffer_bytes(&args)};
        buffer_clear(&h->result);
        assert_int_equal(machines_query(h->machines, &q, &h->result, &h->errmsg), ERR_OK);
        buffer_add_format(out, "%s\n", show(h, buffer_bytes(&h->result)));
        buffer_close(&args);
    }
}

static enum err run(struct host *h, const char *name, struct bytes args)
{
    struct buffer payload = {0};
    write_array(&payload, 2);
    write_text(&payload, name);
    write_raw(&payload, args);
    const struct machine_command c = {.machine = bytes_of_string("kv"),
                                      .payload = buffer_bytes(&payload),
                                      .at = next_entry(h),
                                      .user = bytes_of_string("deploy")};
    buffer_clear(&h->result);
    enum err e = machines_apply(h->machines, &c, &h->result, &h->errmsg);
    buffer_close(&payload);
    return e;
}

static void fill(struct host *h, const char *const *keys, size_t count, const char *value)
{
    for (size_t i = 0; i < count; i++) {
        struct buffer args = {0};
        write_map(&args, 2);
        write_text_field(&args, "key", keys[i]);
        write_text_field(&args, "value", value);
        assert_int_equal(run(h, "set", buffer_bytes(&args)), ERR_OK);
        buffer_close(&args);
    }
}

/* Runs random commands that must not modify the first `count` forbidden keys. If can_read is set,
 * the user may read those keys. */
static void run_random_commands(const char *const *given, size_t count, bool can_read)
{
    static const char *const names[] = {"set",          "add", "delete", "create",
                                        "delete_range", "txn", "txn"};
    struct host *h = host_new();
    struct buffer permissions = {0}, args = {0}, before = {0}, after = {0};
    struct rng rng;
    uint32_t done = 0, rejected = 0;
    install_kv(h);
    write_array(&permissions, 2);
    write_text(&permissions, given[0]);
    write_text(&permissions, given[1]);
    const struct user user = {.name = bytes_of_string("deploy"),
                              .permissions = buffer_bytes(&permissions)};
    fill(h, forbidden_keys, FORBIDDEN, "secret");
    dump_forbidden_keys(h, count, &before);
    rng_seed(&rng, 1);
    for (uint32_t i = 0; i < COMMANDS; i++) {
        const char *name = names[random_below(&rng, sizeof names / sizeof *names)];
        if (i % 100 == 0) {
            fill(h, allowed_keys, sizeof allowed_keys / sizeof *allowed_keys, "ours");
        }
        buffer_clear(&args);
        generate_map(&rng, name, 0, &args);
        struct errmsg errmsg;
        const struct machine_request q = {.machine = bytes_of_string("kv"),
                                          .name = bytes_of_string(name),
                                          .args = buffer_bytes(&args)};
        if (user_authorize(&user, &q, &errmsg) != ERR_OK) {
            rejected++;
            continue;
        }
        done += run(h, name, buffer_bytes(&args)) == ERR_OK;
        bool shows = !can_read && memmem(h->result.data, h->result.size, "secret", 6) != NULL;
        dump_forbidden_keys(h, count, &after);
        if (shows || !bytes_equal(buffer_bytes(&before), buffer_bytes(&after))) {
            fail_msg("%s %s", name, show(h, buffer_bytes(&args)));
        }
    }
    assert_true(done > COMMANDS / 20 && rejected > COMMANDS / 20);
    buffer_close(&permissions);
    buffer_close(&args);
    buffer_close(&before);
    buffer_close(&after);
    host_free(h);
}

static void authorized_commands_access_only_permitted_keys(void **state)
{
    (void)state;
    run_random_commands((const char *const[]){"write a/", "lock a"}, FORBIDDEN, false);
}

static void write_permission_excludes_locks_and_tasks(void **state)
{
    (void)state;
    run_random_commands((const char *const[]){"write", "read"}, GUARDED, true);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(authorized_commands_access_only_permitted_keys),
        cmocka_unit_test(write_permission_excludes_locks_and_tasks)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
