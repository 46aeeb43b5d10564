/* Tests for keys with a TTL in the kv state machine. Time advances by 1 ms per entry, plus any
 * amount given to advance_time(). */
#include "kv_fixture.h"

#include "wire/view.h"

enum { WAKE_KEYS_MAX = 1024, LEASE_BATCH_MAX = 128 };

/* Null bytes are escaped in the state, which doubles their size. */
#define LONGEST_KEY "('\\0'):rep(1016) .. '%08d'"

static void apply_ok(struct host *h, const char *command, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

static void apply_ok(struct host *h, const char *command, const char *format, ...)
{
    char arguments[256];
    va_list list;
    va_start(list, format);
    vsnprintf(arguments, sizeof arguments, format, list);
    va_end(list);
    if (apply(h, "kv", command, arguments) != ERR_OK) {
        fail_msg("%s", h->errmsg.text);
    }
}

static uint64_t count_keys(struct host *h)
{
    assert_int_equal(query(h, "kv", "list", "{count_only=true}"), ERR_OK);
    return view_u64(buffer_bytes(&h->result), "count");
}

static void key_lives_for_its_ttl(void **ctx)
{
    struct host *h = *ctx;
    assert_applies(h, "kv", "set", "{key='a', value=1, ttl_ms=1000}", "{index=2,version=2}");
    assert_int_equal(wake_in_ms(h), 1000);
    advance_time(h, 998);
    assert_applies(h, "kv", "wake", "nil", "{deleted=[],index=3}");
    assert_replies(h, "kv", "get", "{key='a'}",
                   "{changes=1,created=2,index=3,remaining_ms=1,ttl_ms=1000,value=1,version=2}");
    assert_applies(h, "kv", "wake", "nil", "{deleted=[\"a\"],index=4}");
    assert_value(h, "a", NULL, 0);
    assert_int_equal(wake_in_ms(h), -1);
}

static void overdue_key_is_readable_until_it_is_deleted(void **ctx)
{
    struct host *h = *ctx;
    apply_ok(h, "create", "{prefix='q/', value=1, ttl_ms=100}");
    advance_time(h, 5000);
    assert_replies(h, "kv", "get", "{key='q/0000000000000002'}",
                   "{changes=1,created=2,index=2,remaining_ms=0,ttl_ms=100,value=1,version=2}");
    assert_replies(h, "kv", "list", "{keys_only=true}",
                   "{index=2,items=[{changes=1,created=2,key=\"q/0000000000000002\",ttl_ms=100,"
                   "version=2}]}");
}

static void write_replaces_removes_or_keeps_the_deadline(void **ctx)
{
    struct host *h = *ctx;
    apply_ok(h, "set", "{key='a', value=1, ttl_ms=1000}");
    apply_ok(h, "set", "{key='a', keep_value=true, ttl_ms=5000}");
    assert_int_equal(wake_in_ms(h), 5000);
    apply_ok(h, "set", "{key='a', value=2, keep_lease=true}");
    assert_int_equal(wake_in_ms(h), 4999);
    assert_replies(h, "kv", "get", "{key='a'}",
                   "{changes=3,created=2,index=4,remaining_ms=4999,ttl_ms=5000,value=2,version=4}");
    apply_ok(h, "set", "{key='a', value=3}");
    assert_int_equal(wake_in_ms(h), -1);
    advance_time(h, 10000);
    apply_ok(h, "wake", "nil");
    assert_value(h, "a", "3", 5);
}

static void key_moves_between_a_lease_and_a_ttl(void **ctx)
{
    struct host *h = *ctx;
    apply_ok(h, "lease_grant", "{id=7, ttl_ms=3000}");
    apply_ok(h, "set", "{key='leased', value=1, ttl_ms=100}");
    apply_ok(h, "set", "{key='leased', value=1, lease=7}");
    apply_ok(h, "set", "{key='timed', value=1, lease=7}");
    apply_ok(h, "set", "{key='timed', value=1, ttl_ms=9000}");
    assert_int_equal(wake_in_ms(h), 2996);
    advance_time(h, 1000);
    assert_applies(h, "kv", "wake", "nil", "{deleted=[],index=7}");
    advance_time(h, 3000);
    assert_applies(h, "kv", "wake", "nil", "{deleted=[\"leased\"],index=8}");
}

static void key_leaves_nothing_behind(void **ctx)
{
    static const char *const endings[][2] = {
        {"delete", "{key='a'}"},
        {"delete_range", "{prefix=''}"},
        {"txn", "{ops={{op='delete', key='a'}}}"},
        {"wake", "nil"},
    };
    struct host *h = *ctx;
    const struct state_hash empty = state_hash(h->state);
    for (size_t i = 0; i < sizeof endings / sizeof *endings; i++) {
        apply_ok(h, "set", "{key='a', value=1, ttl_ms=900}");
        apply_ok(h, "txn", "{ops={{op='set', key='a', value=1, ttl_ms=100}}}");
        advance_time(h, 100);
        apply_ok(h, endings[i][0], "%s", endings[i][1]);
        assert_true(state_hash_equal(empty, state_hash(h->state)));
    }
    apply_ok(h, "set", "{key='a', value=1}");
    const uint64_t entries = state_count(h->state);
    apply_ok(h, "set", "{key='a', value=1, ttl_ms=900}");
    apply_ok(h, "set", "{key='a', value=1}");
    assert_int_equal(state_count(h->state), entries);
}

static void comparisons_see_no_lease(void **ctx)
{
    struct host *h = *ctx;
    apply_ok(h, "set", "{key='a', value=false, ttl_ms=100}");
    apply_ok(h, "txn", "{compare={{key='a', lease=0}, {prefix='', op='<', lease=1}}}");
    apply_ok(h, "txn", "{compare={{key='a', value=false}}}");
}

static void bad_ttls_are_rejected(void **ctx)
{
    struct host *h = *ctx;
    apply_ok(h, "lease_grant", "{id=7, ttl_ms=3000}");
    apply_ok(h, "set", "{key='a', value=1, ttl_ms=9000000000000}");
    assert_rejected(h, "kv", "set", "{key='a', value=1, ttl_ms=99}", ERR_REJECTED, "from 100 to");
    assert_rejected(h, "kv", "set", "{key='a', value=1, ttl_ms=false}", ERR_REJECTED, "integer");
    assert_rejected(h, "kv", "set", "{key='a', value=1, ttl_ms=9000000000001}", ERR_REJECTED,
                    "from 100 to");
    assert_rejected(h, "kv", "set", "{key='a', value=1, ttl_ms=100, keep_lease=true}", ERR_REJECTED,
                    "cannot be combined");
    assert_rejected(h, "kv", "create", "{prefix='a', value=1, ttl_ms=100, lease=7}", ERR_REJECTED,
                    "cannot be combined");
}

static void leases_expire_before_a_backlog_of_keys(void **ctx)
{
    struct host *h = *ctx;
    for (int i = 0; i < 2 * WAKE_KEYS_MAX; i++) {
        apply_ok(h, "set", "{key='k%d', value=1, ttl_ms=100}", i);
    }
    apply_ok(h, "lease_grant", "{id=7, ttl_ms=500}");
    apply_ok(h, "set", "{key='lock', value=1, lease=7}");
    advance_time(h, 500);
    apply_ok(h, "wake", "nil");
    assert_value(h, "lock", NULL, 0);
    assert_int_equal(count_keys(h), WAKE_KEYS_MAX + 1);
    assert_int_equal(wake_in_ms(h), 0);
}

/* A wake-up that exceeded its budget would fail forever, and stop all expiration. */
static void check_largest_batch(struct host *h, int keys_per_lease, const char *value)
{
    int serial = 0;
    for (int id = 1; id <= LEASE_BATCH_MAX; id++) {
        apply_ok(h, "lease_grant", "{id=%d, ttl_ms=60000, group=('g'):rep(256)}", id);
        for (int i = 0; i < keys_per_lease; i++) {
            apply_ok(h, "set", "{key=" LONGEST_KEY ", value=%s, lease=%d}", serial++, value, id);
        }
    }
    for (int i = 0; i < WAKE_KEYS_MAX; i++) {
        apply_ok(h, "set", "{key=" LONGEST_KEY ", value=%s, ttl_ms=100}", serial++, value);
    }
    advance_time(h, 60000);
    apply_ok(h, "wake", "nil");
    assert_int_equal(count_keys(h), serial - WAKE_KEYS_MAX);
    apply_ok(h, "wake", "nil");
    assert_int_equal(count_keys(h), 0);
}

static void largest_batches_fit_the_budget(void **ctx)
{
    struct host *h = *ctx;
    check_largest_batch(h, 0, "('v'):rep(100000)");
    check_largest_batch(h, 4, "{('v'):rep(9000):byte(1, 5000)}");
    check_largest_batch(h, 8, "1");
}

static void largest_range_can_be_deleted(void **ctx)
{
    struct host *h = *ctx;
    for (int i = 0; i < 1000; i++) {
        apply_ok(h, "set", "{key=" LONGEST_KEY ", value=1, ttl_ms=60000}", i);
    }
    apply_ok(h, "delete_range", "{prefix=''}");
    assert_int_equal(wake_in_ms(h), -1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        KV_TEST(key_lives_for_its_ttl),
        KV_TEST(overdue_key_is_readable_until_it_is_deleted),
        KV_TEST(write_replaces_removes_or_keeps_the_deadline),
        KV_TEST(key_moves_between_a_lease_and_a_ttl),
        KV_TEST(key_leaves_nothing_behind),
        KV_TEST(comparisons_see_no_lease),
        KV_TEST(bad_ttls_are_rejected),
        KV_TEST(leases_expire_before_a_backlog_of_keys),
        KV_TEST(largest_batches_fit_the_budget),
        KV_TEST(largest_range_can_be_deleted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
