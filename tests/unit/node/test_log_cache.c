/* Tests that the limit of the log cache applies to the memory that its entries keep allocated. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "node/core/log_cache.h"

enum { LIMIT_BYTES = 64 << 10, BODY_BYTES = 50, TERM = 1 };

static size_t live_frame_bytes;

static void on_frame_free(struct blob *frame)
{
    live_frame_bytes -= sizeof *frame + frame->size;
}

/* A received frame, and the number of its entries that the cache takes. */
struct shape {
    size_t size_bytes;
    size_t entries;
};

static const struct shape single = {.size_bytes = 120, .entries = 1};
static const struct shape batch = {.size_bytes = 40 * BODY_BYTES, .entries = 40};
static const struct shape mostly_duplicates = {.size_bytes = 4000, .entries = 2};

static void add_frame(struct log_cache *c, struct shape shape)
{
    struct blob *frame = blob_new(shape.size_bytes);
    frame->on_free = on_frame_free;
    live_frame_bytes += sizeof *frame + frame->size;
    for (size_t i = 0; i < shape.entries; i++) {
        log_cache_add_take(c, TERM, slice_of(frame, i * BODY_BYTES, BODY_BYTES));
    }
    blob_unref(frame);
}

/* Replaces the contents of the cache, which must stay within its limit and make use of it. */
static void fill_and_check(struct log_cache *c, struct shape shape)
{
    for (int i = 0; i < 2000; i++) {
        add_frame(c, shape);
        log_cache_trim(c, (struct raft_pos){.index = log_cache_last(c), .term = TERM});
        assert_in_range(live_frame_bytes + c->capacity * sizeof *c->ring, 0, LIMIT_BYTES);
    }
    assert_in_range(live_frame_bytes, LIMIT_BYTES / 3, LIMIT_BYTES);
}

static int set_up(void **state)
{
    static struct log_cache cache;
    log_cache_init(&cache, 1, LIMIT_BYTES);
    *state = &cache;
    return 0;
}

static int tear_down(void **state)
{
    log_cache_close(*state);
    assert_int_equal(live_frame_bytes, 0);
    return 0;
}

static void small_entries_stay_within_the_limit(void **state)
{
    fill_and_check(*state, single);
}

static void shared_frame_counts_once(void **state)
{
    fill_and_check(*state, batch);
}

static void unused_part_of_a_frame_counts(void **state)
{
    fill_and_check(*state, mostly_duplicates);
}

static void truncation_within_a_frame_keeps_it_counted(void **state)
{
    struct log_cache *c = *state;
    for (int i = 0; i < 100; i++) {
        add_frame(c, batch);
        add_frame(c, single);
        log_cache_truncate(c, log_cache_last(c) - batch.entries / 2);
    }
    fill_and_check(c, single);
}

static void burst_exceeds_the_limit_only_until_it_is_durable(void **state)
{
    struct log_cache *c = *state;
    for (int i = 0; i < 200; i++) {
        add_frame(c, batch);
    }
    log_cache_trim(c, (struct raft_pos){.index = 10, .term = TERM});
    assert_int_equal(c->first, 10);
    fill_and_check(c, single);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(small_entries_stay_within_the_limit),
        TEST(shared_frame_counts_once),
        TEST(unused_part_of_a_frame_counts),
        TEST(truncation_within_a_frame_keeps_it_counted),
        TEST(burst_exceeds_the_limit_only_until_it_is_durable),
    };
    return cmocka_run_group_tests_name("node/log_cache", tests, NULL, NULL);
}
