/* Differential test of the C and Lua implementations of kv. Random commands, including malformed
 * ones, must produce the same replies and states. To run more seeds, pass FIRST_SEED SEEDS. */
#include "machine_fixture.h"

#include "base/match.h"
#include "base/rng.h"
#include "lua/json.h"
#include "machine/subscriptions/backlog.h"
#include "wire/view.h"

enum { COMMANDS = 20000, SEEDS_IN_CI = 5, SUBSCRIBED_SEEDS_IN_CI = 2, KEYS = 24 };

/* ---- Command generation ---------------------------------------------------------------------- */

static bool chance(struct rng *rng, uint32_t percent)
{
    return rng_range(rng, 0, 100) < percent;
}

static void add_raw(struct buffer *out, const char *bytes, size_t size)
{
    buffer_add(out, bytes, size);
}
#define RAW(out, text) add_raw((out), (text), sizeof(text) - 1)

static void generate_key(struct rng *rng, struct buffer *out)
{
    static const char *const odd[] = {"", "a\xff", "\xff\xff", "\xc3\xa4", "a b", "\xc3"};
    char text[1100];
    uint32_t n = (uint32_t)rng_range(rng, 0, KEYS);
    size_t size = (size_t)snprintf(text, sizeof text, "k%u", n);
    if (chance(rng, 3)) {
        memset(text, 'x', sizeof text);
        size = 1020 + rng_range(rng, 0, 8);
    } else if (chance(rng, 3)) {
        text[0] = 0; /* NUL is escaped in paths. */
    } else if (chance(rng, 5)) {
        n = (uint32_t)rng_range(rng, 0, sizeof odd / sizeof *odd);
        size = (size_t)snprintf(text, sizeof text, "%s", odd[n]);
    }
    struct bytes key = bytes_of(text, size);
    if (chance(rng, 2)) {
        write_u64(out, n);
    } else if (chance(rng, 10)) {
        write_bin(out, key);
    } else {
        write_str(out, key);
    }
}

static void generate_value(struct rng *rng, struct buffer *out, uint32_t depth)
{
    switch (rng_range(rng, 0, depth > 3 ? 12 : 16)) {
    case 0:
        write_nil(out);
        return;
    case 1:
        write_bool(out, chance(rng, 50));
        return;
    case 2:
        write_i64(out, (int64_t)rng_next(rng) >> rng_range(rng, 0, 64));
        return;
    case 3:
        RAW(out, "\xcd\x00\x07"); /* Non-minimal encoding of 7. */
        return;
    case 4:
        RAW(out, "\xca\x3f\x80\x00\x00"); /* 1.0 as a float32. */
        return;
    case 5:
        write_f64(out, chance(rng, 20) ? 0.0 / 0.0 : (double)rng_range(rng, 0, 9) / 2 - 1);
        return;
    case 6:
        RAW(out, "\xd9\x01y"); /* Non-minimal encoding of "y". */
        return;
    case 7:
        write_bin(out, bytes_of("\x00\xfe text", rng_range(rng, 0, 8)));
        return;
    case 8:
        if (chance(rng, 3)) {
            RAW(out, "\xcf\xff\xff\xff\xff\xff\xff\xff\xff"); /* Exceeds the Lua integer range. */
            return;
        }
        if (chance(rng, 3)) {
            RAW(out, "\xd4\x01\x02"); /* an extension */
            return;
        }
        write_u64(out, rng_range(rng, 0, 300));
        return;
    case 12:
    case 13: {
        uint32_t count = (uint32_t)rng_range(rng, 0, 5);
        write_array(out, count);
        for (uint32_t i = 0; i < count; i++) {
            generate_value(rng, out, depth + 1);
        }
        return;
    }
    case 14:
    case 15: {
        uint32_t count = (uint32_t)rng_range(rng, 0, chance(rng, 3) ? 90 : 5);
        write_map(out, count);
        for (uint32_t i = 0; i < count; i++) { /* Unordered keys, possibly duplicated. */
            if (chance(rng, 40)) {
                write_i64(out, (int64_t)rng_range(rng, 0, 5));
            } else {
                char name[8];
                snprintf(name, sizeof name, "f%u", (unsigned)rng_range(rng, 0, 100));
                write_text(out, name);
            }
            generate_value(rng, out, depth + 1);
        }
        return;
    }
    default: {
        char text[200];
        memset(text, 'a' + (int)rng_range(rng, 0, 3), sizeof text);
        write_str(out, bytes_of(text, rng_range(rng, 0, sizeof text)));
    }
    }
}

/* Generates mostly integers, including ones whose sum overflows, and their look-alikes. */
static void generate_number(struct rng *rng, struct buffer *out)
{
    static const char *const texts[] = {"7",   "-07", "999999999999999999", "1000000000000000000",
                                        "1.0", "0x1"};
    static const int64_t extremes[] = {INT64_MAX, INT64_MIN, INT64_MAX - 100, INT64_MIN + 100};
    if (chance(rng, 5)) {
        generate_value(rng, out, 4);
    } else if (chance(rng, 5)) {
        write_text(out, texts[rng_range(rng, 0, sizeof texts / sizeof *texts)]);
    } else if (chance(rng, 10)) {
        write_i64(out, extremes[rng_range(rng, 0, sizeof extremes / sizeof *extremes)]);
    } else {
        write_i64(out, (int64_t)rng_range(rng, 0, 400) - 200);
    }
}

static void generate_version(struct rng *rng, uint64_t index, struct buffer *out)
{
    if (chance(rng, 5)) {
        generate_value(rng, out, 4);
    } else {
        write_u64(out, chance(rng, 40) ? 0 : index - rng_range(rng, 0, index < 50 ? index : 50));
    }
}

struct field_spec {
    const char *name;
    uint32_t percent;
};

static void generate_field(struct rng *rng, uint64_t index, const char *name, struct buffer *out)
{
    static const char *const numbers[] = {"amount", "ttl_ms", "value", NULL};
    write_text(out, name);
    if (strcmp(name, "key") == 0) {
        generate_key(rng, out);
    } else if (strcmp(name, "prefix") == 0) {
        write_text(out, chance(rng, 50) ? "q/" : "k");
    } else if (strcmp(name, "if_version") == 0) {
        generate_version(rng, index, out);
    } else if (strcmp(name, "lease") == 0) {
        write_u64(out, 2 + rng_range(rng, 0, 3));
    } else if (strcmp(name, "ttl_ms") == 0 && chance(rng, 80)) {
        write_u64(out, rng_range(rng, 90, 2000));
    } else if (strcmp(name, "value") == 0 && chance(rng, 50)) {
        generate_value(rng, out, 0);
    } else if (is_one_of(bytes_of_string(name), numbers)) {
        generate_number(rng, out);
    } else {
        write_bool(out, chance(rng, 80));
    }
}

/* Generates the arguments of an operation. op is NULL outside a transaction. */
static void generate_arguments(struct rng *rng, uint64_t index, const char *name, const char *op,
                               struct buffer *out)
{
    static const struct field_spec all[] = {{"key", 98},       {"value", 98},     {"prefix", 98},
                                            {"if_version", 8}, {"lease", 4},      {"previous", 4},
                                            {"keep_value", 2}, {"keep_lease", 2}, {"reserve", 4},
                                            {"ttl_ms", 6},     {"amount", 98},    {"other", 1}};
    const char *fields[16];
    uint32_t count = 0;
    bool is_create = strcmp(name, "create") == 0;
    for (size_t i = 0; i < sizeof all / sizeof *all; i++) {
        const char *field = all[i].name;
        bool fits = strcmp(field, "key") == 0      ? !is_create
                    : strcmp(field, "prefix") == 0 ? is_create
                    : strcmp(field, "value") == 0  ? is_create || strcmp(name, "set") == 0
                    : strcmp(field, "amount") == 0 ? strcmp(name, "add") == 0
                                                   : true;
        if (chance(rng, fits ? all[i].percent : 1)) {
            fields[count++] = field;
        }
    }
    if (count > 0 && chance(rng, 1)) {
        fields[count++] = fields[0]; /* Duplicate field. */
    }
    write_map(out, count + (op != NULL));
    uint32_t op_at = (uint32_t)rng_range(rng, 0, count + 1);
    for (uint32_t i = 0; i <= count; i++) {
        if (i == op_at && op != NULL) {
            write_text_field(out, "op", op);
        }
        if (i < count) {
            generate_field(rng, index, fields[i], out);
        }
    }
}

static void generate_transaction(struct rng *rng, uint64_t index, struct buffer *out)
{
    static const char *const ops[] = {"set", "set", "add", "get", "delete", "create", "list"};
    uint32_t count = (uint32_t)rng_range(rng, 0, 6);
    bool has_compare = chance(rng, 10);
    bool has_reserve = chance(rng, 10);
    write_map(out, (has_compare ? 3u : 1u) + has_reserve);
    if (has_compare) {
        write_text(out, "compare");
        write_array(out, 1);
        write_map(out, 2);
        generate_field(rng, index, "key", out);
        write_text(out, "version");
        generate_version(rng, index, out);
        write_text(out, "otherwise");
        write_array(out, 0);
    }
    write_text(out, "ops");
    write_array(out, count);
    for (uint32_t i = 0; i < count; i++) {
        const char *op = ops[rng_range(rng, 0, chance(rng, 10) ? 7 : 6)];
        generate_arguments(rng, index, op, op, out);
    }
    if (has_reserve) {
        write_bool_field(out, "reserve", chance(rng, 80));
    }
}

static void generate_command(struct rng *rng, uint64_t index, struct buffer *out)
{
    static const char *const names[] = {"set",    "set",    "set", "add", "add",
                                        "delete", "create", "txn", "txn"};
    const char *name = names[rng_range(rng, 0, sizeof names / sizeof *names)];
    write_array(out, 2);
    if (chance(rng, 1)) {
        write_text(out, "lease_grant");
        write_map(out, 2);
        write_u64_field(out, "id", 2 + rng_range(rng, 0, 3));
        write_u64_field(out, "ttl_ms", 100 + rng_range(rng, 0, 1000));
        return;
    }
    write_text(out, name);
    if (strcmp(name, "txn") == 0) {
        generate_transaction(rng, index, out);
    } else {
        generate_arguments(rng, index, name, NULL, out);
    }
    if (chance(rng, 1)) {
        write_nil(out); /* Trailing data. */
    }
}

/* Generates mostly valid arguments for a list query. */
static void generate_range(struct rng *rng, struct buffer *out)
{
    static const char *const names[] = {"prefix", "from",      "to",         "after",
                                        "limit",  "keys_only", "count_only", "colour"};
    struct buffer pairs = {0};
    uint32_t count = 0;
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        static const uint32_t percent[] = {40, 30, 30, 30, 60, 30, 15, 1};
        if (!chance(rng, percent[i]) || (i < 3 && i > 0 && count > 0 && chance(rng, 80))) {
            continue;
        }
        count++;
        write_text(&pairs, names[i]);
        if (i < 4 && chance(rng, 40)) {
            write_text(&pairs, chance(rng, 50) ? "k" : "");
        } else if (i < 4) {
            generate_key(rng, &pairs);
        } else if (i == 4) {
            write_u64(&pairs, chance(rng, 95) ? rng_range(rng, 1, KEYS) : chance(rng, 50) * 1001);
        } else if (chance(rng, 2)) {
            write_u64(&pairs, 1);
        } else {
            write_bool(&pairs, chance(rng, 70));
        }
    }
    write_map(out, count);
    buffer_add_bytes(out, buffer_bytes(&pairs));
    buffer_close(&pairs);
}

static void generate_lease_field(struct rng *rng, bool is_id, struct buffer *out)
{
    static const int64_t ids[] = {1, -1, INT64_MAX, INT64_MIN};
    if (chance(rng, 3)) {
        generate_value(rng, out, 4);
    } else {
        write_i64(out, is_id ? ids[rng_range(rng, 0, 4)] : (int64_t)rng_range(rng, 150, 300));
    }
}

/* Returns the user who sends the command. */
static const char *generate_lease_command(struct rng *rng, struct buffer *out)
{
    const char *user = chance(rng, 80) ? "ann" : "bob";
    write_array(out, 2);
    if (chance(rng, 4)) {
        write_text(out, chance(rng, 20) ? "user_removed" : "user_added");
        write_map(out, 1);
        write_text_field(out, "name", user);
        return "";
    }
    const bool is_grant = chance(rng, 20);
    write_text(out, is_grant ? "lease_grant" : "lease_keep");
    const uint32_t fields = is_grant || chance(rng, 10) ? 2 : 1;
    write_map(out, fields);
    const uint32_t count = (uint32_t)rng_range(rng, 0, chance(rng, 2) ? 40 : 4);
    for (uint32_t field = 0; field < fields; field++) {
        const bool is_id = field == 0;
        uint32_t left = 1;
        if (is_grant) {
            write_text(out, is_id ? "id" : "ttl_ms");
        } else {
            left = count + chance(rng, 1);
            write_text(out, is_id ? "ids" : "ttls_ms");
            write_array(out, left);
        }
        while (left-- > 0) {
            generate_lease_field(rng, is_id, out);
        }
    }
    return chance(rng, 20) ? "" : user;
}

/* Generates a request about one of a few subscriptions, whose prefixes overlap and whose backlogs
 * fill up. Acknowledgments need the ID and the sequence numbers, which are read from the state. */
static void generate_subscription_command(struct rng *rng, struct state *state, struct buffer *out)
{
    static const char *const names[] = {"a", "ab", "b"};
    static const char *const prefixes[] = {"", "k", "k1", "k2", "q/", "\xc3", "unused/"};
    const char *name = names[rng_range(rng, 0, sizeof names / sizeof *names)];
    struct subscription s;
    write_array(out, 2);
    if (!subscription_find(state, name, &s) || chance(rng, 5)) {
        write_text(out, "subscribe");
        write_map(out, 4);
        write_text(out, "prefix");
        write_bin(out,
                  bytes_of_string(prefixes[rng_range(rng, 0, sizeof prefixes / sizeof *prefixes)]));
        write_u64_field(out, "max_bytes", rng_range(rng, 1, 20000));
        write_text_field(out, "on_full", chance(rng, 50) ? "drop" : "reject");
    } else if (chance(rng, 10)) {
        write_text(out, "unsubscribe");
        write_map(out, 1);
    } else {
        write_text(out, "acknowledge");
        write_map(out, 4);
        write_u64_field(out, "id", s.id);
        write_text_field(out, "app", s.app);
        write_u64_field(out, "sequence", rng_range(rng, s.acknowledged, s.sequence + 1));
    }
    write_text_field(out, "name", name);
}

/* Returns a quota that is either far away, or nearly or already exhausted. */
static struct machine_quota generate_quota(struct rng *rng, const struct state *state)
{
    enum { NEAR_BYTES = 2000, FAR_BYTES = 1 << 30 };
    const uint64_t room_bytes = chance(rng, 30) ? rng_range(rng, 0, NEAR_BYTES) : FAR_BYTES;
    const uint64_t limit_bytes = state_charged_bytes(state) + room_bytes - NEAR_BYTES / 10;
    return (struct machine_quota){
        .limit_bytes = limit_bytes,
        .reserve_limit_bytes = limit_bytes + rng_range(rng, 0, NEAR_BYTES),
    };
}

/* ---- Comparison ------------------------------------------------------------------------------ */

static enum err run_as(struct host *h, const char *user, struct bytes payload)
{
    const struct machine_command c = {.machine = bytes_of_string("kv"),
                                      .payload = payload,
                                      .user = bytes_of_string(user),
                                      .at = next_entry(h),
                                      .fence = h->fence,
                                      .quota = h->quota};
    buffer_clear(&h->result);
    h->errmsg.text[0] = 0;
    return machines_apply(h->machines, &c, &h->result, &h->errmsg);
}

static enum err run(struct host *h, struct bytes payload)
{
    return run_as(h, "", payload);
}

static enum err run_query(struct host *h, const char *name, struct bytes args)
{
    const struct machine_query q = {.machine = bytes_of_string("kv"),
                                    .name = bytes_of_string(name),
                                    .args = args,
                                    .at = {.index = h->index, .term = h->term}};
    buffer_clear(&h->result);
    h->errmsg.text[0] = 0;
    return machines_query(h->machines, &q, &h->result, &h->errmsg);
}

static void assert_same(const struct host *in_c, const struct host *in_lua, enum err e, enum err f)
{
    if (e != f) {
        print_message("in C: %s %s, in Lua: %s %s\n", err_name(e), in_c->errmsg.text, err_name(f),
                      in_lua->errmsg.text);
    }
    assert_string_equal(err_name(e), err_name(f));
    assert_string_equal(in_c->errmsg.text, in_lua->errmsg.text);
    assert_true(bytes_equal(buffer_bytes(&in_c->result), buffer_bytes(&in_lua->result)));
    assert_true(state_hash_equal(state_hash(in_c->state), state_hash(in_lua->state)));
    assert_int_equal(machines_refused_bytes(in_c->machines),
                     machines_refused_bytes(in_lua->machines));
}

/* Creates a host with `appended` added to the kv source. The source is excluded from the state
 * comparison. */
static struct host *new_kv(const char *appended)
{
    struct host *h = host_new();
    char *source = read_text_file("lua/moonkeeper/machines/kv.sm.lua");
    struct buffer text = {0};
    buffer_add_format(&text, "%s%s", source, appended);
    install_ok(h, buffer_text(&text));
    const char key[] = {MACHINES_KEY_SYSTEM, MACHINES_KEY_SOURCES, 'k', 'v'};
    assert_true(state_delete(h->state, bytes_of(key, sizeof key)));
    buffer_close(&text);
    free(source);
    return h;
}

/* Runs one seed and returns the number of commands that the C implementation handled. */
static uint32_t compare(uint64_t seed)
{
    struct host *in_c = new_kv(""), *in_lua = new_kv("\n");
    struct rng rng;
    struct buffer payload = {0};
    uint32_t taken = 0;
    rng_seed(&rng, seed);
    for (uint32_t i = 0; i < COMMANDS; i++) {
        buffer_clear(&payload);
        generate_command(&rng, in_c->index + 1, &payload);
        enum err e = run(in_c, buffer_bytes(&payload));
        taken += machines_last_cost(in_c->machines) == 0;
        enum err f = run(in_lua, buffer_bytes(&payload));
        assert_true(machines_last_cost(in_lua->machines) > 0 || f != ERR_OK);
        assert_same(in_c, in_lua, e, f);
        if (chance(&rng, 20)) {
            const char *query = chance(&rng, 50) ? "get" : "list";
            buffer_clear(&payload);
            if (strcmp(query, "get") == 0) {
                generate_arguments(&rng, 1, query, NULL, &payload);
            } else {
                generate_range(&rng, &payload);
            }
            e = run_query(in_c, query, buffer_bytes(&payload));
            assert_same(in_c, in_lua, e, run_query(in_lua, query, buffer_bytes(&payload)));
        }
    }
    buffer_close(&payload);
    host_free(in_c);
    host_free(in_lua);
    return taken;
}

static void c_and_lua_agree_on_random_commands(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = 1; seed <= SEEDS_IN_CI; seed++) {
        assert_in_range(compare(seed), COMMANDS / 3, COMMANDS);
    }
}

/* Returns the number of changes that all subscriptions have recorded or dropped. */
static uint64_t count_captured(const struct host *h)
{
    const struct subscriptions *all = machines_subscriptions(h->machines);
    uint64_t count = 0;
    for (uint32_t i = 0; i < all->count; i++) {
        struct subscription s;
        assert_true(subscription_find(h->state, all->at[i].name, &s));
        count += s.sequence;
    }
    return count;
}

/* Runs one seed with subscriptions and a quota. Returns the number of commands whose changes were
 * captured from the C implementation. */
static uint32_t compare_subscribed(uint64_t seed)
{
    struct host *in_c = new_kv(""), *in_lua = new_kv("\n");
    struct rng rng;
    struct buffer payload = {0};
    struct machine_quota quota;
    uint32_t taken = 0;
    rng_seed(&rng, seed);
    in_c->fence = in_lua->fence = 1;
    in_c->quota = in_lua->quota = &quota;
    for (uint32_t i = 0; i < COMMANDS; i++) {
        buffer_clear(&payload);
        if (chance(&rng, 90)) {
            generate_command(&rng, in_c->index + 1, &payload);
        } else {
            generate_subscription_command(&rng, in_c->state, &payload);
        }
        quota = generate_quota(&rng, in_c->state);
        const uint64_t captured = count_captured(in_c);
        const enum err e = run(in_c, buffer_bytes(&payload));
        taken += count_captured(in_c) > captured && machines_last_cost(in_c->machines) == 0;
        assert_same(in_c, in_lua, e, run(in_lua, buffer_bytes(&payload)));
    }
    buffer_close(&payload);
    host_free(in_c);
    host_free(in_lua);
    return taken;
}

static void c_and_lua_agree_under_subscriptions(void **ctx)
{
    (void)ctx;
    for (uint64_t seed = 1; seed <= SUBSCRIBED_SEEDS_IN_CI; seed++) {
        assert_in_range(compare_subscribed(seed), COMMANDS / 10, COMMANDS);
    }
}

static void c_and_lua_agree_on_combined_renewals(void **ctx)
{
    (void)ctx;
    struct host *in_c = new_kv(""), *in_lua = new_kv("\n");
    struct rng rng;
    struct buffer payload = {0};
    uint32_t taken_for_users = 0;
    rng_seed(&rng, 1);
    for (uint32_t i = 0; i < COMMANDS; i++) {
        buffer_clear(&payload);
        const char *user = generate_lease_command(&rng, &payload);
        in_c->passed_ms = in_lua->passed_ms += chance(&rng, 10) ? 50 : 0;
        enum err e = run_as(in_c, user, buffer_bytes(&payload));
        taken_for_users += e == ERR_OK && *user != 0 && machines_last_cost(in_c->machines) == 0;
        assert_same(in_c, in_lua, e, run_as(in_lua, user, buffer_bytes(&payload)));
    }
    assert_in_range(taken_for_users, COMMANDS / 50, COMMANDS);
    buffer_close(&payload);
    host_free(in_c);
    host_free(in_lua);
}

static enum err run_json(struct host *h, const char *user, const char *json)
{
    struct buffer payload = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(json), &payload, NULL), ERR_OK);
    enum err e = run_as(h, user, buffer_bytes(&payload));
    buffer_close(&payload);
    return e;
}

/* A rate limiter passes ttl_ms with every increment. */
static void add_to_an_expiring_key_takes_the_fast_path(void **ctx)
{
    (void)ctx;
    const char *add = "[\"add\", {\"key\": \"n\", \"amount\": 1, \"ttl_ms\": 9000}]";
    struct host *h = new_kv("");
    assert_int_equal(run_json(h, "", add), ERR_OK);
    assert_int_equal(run_json(h, "", add), ERR_OK);
    assert_int_equal(machines_last_cost(h->machines), 0);
    assert_int_equal(view_u64(buffer_bytes(&h->result), "value"), 2);
    host_free(h);
}

/* Applies a command to a subscribed key, as a node does while this version of kv is installed.
 * Returns its cost. */
static uint64_t measure_cost(uint64_t version, const char *command, const char *arguments)
{
    struct host *h = new_kv("");
    machine_find(h->machines, bytes_of_string("kv"))->info.version = version;
    assert_int_equal(apply(h, "kv", "subscribe", "{name='s', prefix=''}"), ERR_OK);
    assert_int_equal(apply(h, "kv", command, arguments), ERR_OK);
    const uint64_t cost = machines_last_cost(h->machines);
    host_free(h);
    return cost;
}

/* A node of release 0.11.0, which has version 5, may be applying the same entries. */
static void released_versions_keep_their_costs(void **ctx)
{
    (void)ctx;
    const char *plain = "{key='k', value=1}";
    const char *expiring = "{key='k', value=('x'):rep(4096), ttl_ms=9000}";
    assert_int_equal(measure_cost(6, "set", plain), 0);
    assert_true(measure_cost(5, "set", plain) > 0);
    assert_true(measure_cost(5, "set", expiring) > measure_cost(6, "set", expiring));
}

static void new_user_cannot_renew_the_leases_of_a_removed_namesake(void **ctx)
{
    (void)ctx;
    const char *grant = "[\"lease_grant\", {\"ttl_ms\": 9000}]";
    const char *keep = "[\"lease_keep\", {\"ids\": [150]}]";
    struct host *h = new_kv("");
    while (h->index < 150) { /* more leases than the removal deletes at once */
        assert_int_equal(run_json(h, "ann", grant), ERR_OK);
    }
    assert_int_equal(run_json(h, "", "[\"user_removed\", {\"name\": \"ann\"}]"), ERR_OK);
    assert_int_equal(run_json(h, "ann", keep), ERR_DENIED);
    assert_int_equal(run_json(h, "", "[\"user_added\", {\"name\": \"ann\"}]"), ERR_OK);
    assert_int_equal(run_json(h, "ann", grant), ERR_OK);
    assert_int_equal(run_json(h, "ann", keep), ERR_DENIED);
    host_free(h);
}

/* A value's size is charged only when the value is read, not when its record is visited. */
static void ranges_of_long_values_are_within_the_limit(void **ctx)
{
    (void)ctx;
    enum { VALUES = 1000, VALUE_BYTES = 4000 };
    static const char text[VALUE_BYTES];
    for (int in_lua = 0; in_lua < 2; in_lua++) {
        struct host *h = new_kv(in_lua ? "\n" : "");
        struct buffer payload = {0};
        for (int i = 0; i < VALUES; i++) {
            char key[16];
            snprintf(key, sizeof key, "k%03d", i);
            buffer_clear(&payload);
            write_array(&payload, 2);
            write_text(&payload, "set");
            write_map(&payload, 2);
            write_text_field(&payload, "key", key);
            write_text(&payload, "value");
            write_bin(&payload, bytes_of(text, sizeof text));
            assert_int_equal(run(h, buffer_bytes(&payload)), ERR_OK);
        }
        buffer_clear(&payload);
        write_map(&payload, 2);
        write_text_field(&payload, "prefix", "k");
        write_u64_field(&payload, "limit", VALUES);
        assert_string_equal(err_name(run_query(h, "list", buffer_bytes(&payload))), "ok");
        assert_int_equal(view_count(view_get(buffer_bytes(&h->result), "items")), 261);
        buffer_clear(&payload);
        write_array(&payload, 2);
        write_text(&payload, "delete_range");
        write_map(&payload, 1);
        write_text_field(&payload, "prefix", "k");
        assert_string_equal(err_name(run(h, buffer_bytes(&payload))), "ok");
        assert_int_equal(view_count(view_get(buffer_bytes(&h->result), "deleted")), VALUES);
        buffer_close(&payload);
        host_free(h);
    }
}

/* Each operation is cheap, but the combined reply exceeds the limit. */
static void transaction_reply_size_is_limited(void **ctx)
{
    (void)ctx;
    enum { GETS = 128, VALUE_BYTES = 200 << 10 };
    struct buffer payload = {0}, value = {0};
    struct host *h = new_kv("");
    write_array(&payload, 2);
    write_text(&payload, "set");
    write_map(&payload, 2);
    write_text_field(&payload, "key", "k");
    write_text(&payload, "value");
    memset(buffer_reserve(&value, VALUE_BYTES), 'x', VALUE_BYTES);
    write_str(&payload, bytes_of(value.data, VALUE_BYTES));
    assert_int_equal(run(h, buffer_bytes(&payload)), ERR_OK);
    buffer_clear(&payload);
    write_array(&payload, 2);
    write_text(&payload, "txn");
    write_map(&payload, 1);
    write_text(&payload, "ops");
    write_array(&payload, GETS);
    for (int i = 0; i < GETS; i++) {
        write_map(&payload, 2);
        write_text_field(&payload, "op", "get");
        write_text_field(&payload, "key", "k");
    }
    assert_string_equal(err_name(run(h, buffer_bytes(&payload))), "rejected");
    buffer_close(&payload);
    buffer_close(&value);
    host_free(h);
}

int main(int argc, char **argv)
{
    if (argc == 3) {
        uint64_t first = strtoull(argv[1], NULL, 10), seeds = strtoull(argv[2], NULL, 10);
        for (uint64_t seed = first; seed < first + seeds; seed++) {
            printf("seed %llu\n", (unsigned long long)seed);
            compare(seed);
            compare_subscribed(seed);
        }
        return 0;
    }
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(c_and_lua_agree_on_random_commands),
        cmocka_unit_test(c_and_lua_agree_under_subscriptions),
        cmocka_unit_test(c_and_lua_agree_on_combined_renewals),
        cmocka_unit_test(add_to_an_expiring_key_takes_the_fast_path),
        cmocka_unit_test(released_versions_keep_their_costs),
        cmocka_unit_test(new_user_cannot_renew_the_leases_of_a_removed_namesake),
        cmocka_unit_test(ranges_of_long_values_are_within_the_limit),
        cmocka_unit_test(transaction_reply_size_is_limited),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
