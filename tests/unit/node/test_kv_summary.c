/* Tests the summary of evicted changes against an exact model. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "base/rng.h"
#include "node/kv/kv_summary.h"
#include "wire/writer.h"

enum { CHANGES = 3 * KV_SUMMARY_ITEMS_MAX, KEY_BYTES_MAX = KV_SUMMARY_KEY_BYTES_MAX + 8 };

struct key {
    uint8_t data[KEY_BYTES_MAX];
    size_t size;
};

/* A small alphabet makes keys prefixes of each other. Some keys cross the limit of the summary. */
static struct bytes random_key(struct rng *rng, uint64_t letters, struct key *out)
{
    const size_t padding = rng_chance(rng, 0.1) ? KV_SUMMARY_KEY_BYTES_MAX - 4 : 0;
    memset(out->data, 1, padding);
    out->size = padding + rng_range(rng, 0, 12);
    for (size_t i = padding; i < out->size; i++) {
        out->data[i] = (uint8_t)(rng_range(rng, 0, letters) - 1);
    }
    return bytes_of(out->data, out->size);
}

static struct kv_keys random_keys(struct rng *rng, uint64_t letters, struct key storage[3])
{
    struct kv_keys keys = {0};
    if (rng_chance(rng, 0.6)) {
        keys.prefix = random_key(rng, letters, &storage[0]);
    }
    if (keys.prefix.size == 0 || rng_chance(rng, 0.3)) {
        keys.lo = random_key(rng, letters, &storage[1]);
        keys.hi = random_key(rng, letters, &storage[2]);
    }
    return keys;
}

/* changes[i] has the index i + 1. */
static raft_index find_last_change(const struct key *changes, size_t count,
                                   const struct kv_keys *keys)
{
    while (count > 0 &&
           !kv_keys_contain(keys, bytes_of(changes[count - 1].data, changes[count - 1].size))) {
        count--;
    }
    return count;
}

static void encode_and_decode(struct kv_summary *s)
{
    struct buffer encoded = {0};
    kv_summary_write(s, &encoded);
    kv_summary_close(s);
    struct reader r = reader_of(buffer_bytes(&encoded));
    kv_summary_read(&r, s);
    assert_int_equal(reader_end(&r), ERR_OK);
    buffer_close(&encoded);
}

static void check_random_history(uint64_t seed, uint64_t letters)
{
    struct rng rng;
    rng_seed(&rng, seed);
    struct kv_summary s = {0};
    struct key *changes = calloc(CHANGES, sizeof *changes), storage[3];
    assert_non_null(changes);
    for (size_t count = 1; count <= CHANGES; count++) {
        kv_summary_add(&s, random_key(&rng, letters, &changes[count - 1]), count);
        if (count % 1000 == 0) {
            encode_and_decode(&s);
        }
        if (count % 20 == 0) {
            const struct kv_keys keys = random_keys(&rng, letters, storage);
            assert_in_range(kv_summary_last_change(&s, &keys),
                            find_last_change(changes, count, &keys), count);
        }
    }
    for (size_t i = 0; i < CHANGES; i++) {
        struct key *k = &changes[i];
        const struct kv_keys only = {.lo = bytes_of(k->data, k->size),
                                     .hi = bytes_of(k->data, k->size + 1)};
        assert_true(kv_keys_are_single(&only));
        assert_true(kv_summary_last_change(&s, &only) > i);
    }
    kv_summary_close(&s);
    free(changes);
}

static void last_change_is_never_understated(void **state)
{
    (void)state;
    static const uint64_t alphabets[] = {3, 5, 20, 256};
    for (uint64_t i = 0; i < 4; i++) {
        check_random_history(i + 1, alphabets[i]);
    }
}

static raft_index last_under(const struct kv_summary *s, const char *prefix)
{
    return kv_summary_last_change(s, &(struct kv_keys){.prefix = bytes_of_string(prefix)});
}

static void many_keys_under_one_prefix_do_not_affect_others(void **state)
{
    (void)state;
    struct rng rng;
    rng_seed(&rng, 1);
    struct kv_summary s = {0};
    kv_summary_add(&s, bytes_of_string("/services/database/primary"), 1);
    for (uint32_t i = 2; i < 50000; i++) {
        char key[64];
        snprintf(key, sizeof key, "/jobs/%08x", (unsigned)rng_range(&rng, 0, UINT32_MAX));
        kv_summary_add(&s, bytes_of_string(key), i);
        snprintf(key, sizeof key, "/queue/%u", i);
        kv_summary_add(&s, bytes_of_string(key), i);
        kv_summary_add(&s, bytes_of_string("/services/database/load"), i);
        kv_summary_add(&s, bytes_of_string("/services/database/status"), i);
    }
    assert_int_equal(last_under(&s, "/services/database/primary"), 1);
    assert_int_equal(last_under(&s, "/services/database/replicas/"), 0);
    assert_int_equal(last_under(&s, "/locks/"), 0);
    assert_int_equal(last_under(&s, "/jobs/"), 49999);
    const struct kv_keys outside = {.prefix = bytes_of_string("/locks/"),
                                    .lo = bytes_of_string("/services/database/load")};
    assert_int_equal(kv_summary_last_change(&s, &outside), 0);
    kv_summary_close(&s);
}

static void unordered_or_overlapping_items_are_rejected(void **state)
{
    (void)state;
    static const char *const second_keys[] = {"a", "b", "bc"};
    for (size_t i = 0; i < 3; i++) {
        struct buffer encoded = {0};
        write_array(&encoded, 2);
        for (int item = 0; item < 2; item++) {
            write_array(&encoded, 3);
            write_bin(&encoded, bytes_of_string(item == 0 ? "b" : second_keys[i]));
            write_bool(&encoded, true);
            write_u64(&encoded, 1);
        }
        struct kv_summary s = {0};
        struct reader r = reader_of(buffer_bytes(&encoded));
        kv_summary_read(&r, &s);
        assert_int_equal(r.err, ERR_INVALID);
        kv_summary_close(&s);
        buffer_close(&encoded);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(last_change_is_never_understated),
        cmocka_unit_test(many_keys_under_one_prefix_do_not_affect_others),
        cmocka_unit_test(unordered_or_overlapping_items_are_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
