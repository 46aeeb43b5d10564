/* A host with the kv state machine, for tests of expiration. */
#ifndef MK_TEST_KV_FIXTURE_H
#define MK_TEST_KV_FIXTURE_H

#include "machine_fixture.h"

static inline int set_up(void **ctx)
{
    struct host *h = host_new();
    install_kv(h); /* entry 1 */
    *ctx = h;
    return 0;
}

static inline int tear_down(void **ctx)
{
    host_free(*ctx);
    return 0;
}

static inline void advance_time(struct host *h, int64_t ms)
{
    h->passed_ms += ms;
}

/* Returns the milliseconds until the state machine's next wakeup, 0 if it is due, or -1 if none is
 * scheduled. */
static inline int64_t wake_in_ms(struct host *h)
{
    const struct machine_position now = {
        .index = h->index, .term = h->term, .cluster_time_ms = cluster_time_ms(h)};
    int64_t in_ms;
    struct state_hash before = state_hash(h->state);
    bool wanted = machines_wake(h->machines, 0, &now, &in_ms, &h->errmsg);
    assert_string_equal(h->errmsg.text, "");
    assert_true(state_hash_equal(before, state_hash(h->state)));
    if (!wanted) {
        return -1;
    }
    return in_ms > 0 ? in_ms : 0;
}

#define KV_TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)

#endif
