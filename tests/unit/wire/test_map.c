/* Tests for maps whose fields are counted automatically. */
#include "check.h"

#include "wire/map.h"
#include "wire/writer.h"

static void assert_equal_and_close(struct buffer *counted, struct buffer *declared)
{
    assert_int_equal(counted->size, declared->size);
    assert_memory_equal(counted->data, declared->data, declared->size);
    buffer_close(counted);
    buffer_close(declared);
}

static void write_pairs(struct buffer *out, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++) {
        write_u64_field(out, "key", i);
    }
}

static void header_has_the_shortest_encoding(void **state)
{
    (void)state;
    static const uint32_t counts[] = {0, 1, 15, 16, 65535, 65536};
    for (size_t i = 0; i < sizeof counts / sizeof counts[0]; i++) {
        struct buffer counted = {0}, declared = {0};
        write_text(&counted, "before");
        struct open_map map = map_begin(&counted);
        write_pairs(&counted, counts[i]);
        map_end(map);

        write_text(&declared, "before");
        write_map(&declared, counts[i]);
        write_pairs(&declared, counts[i]);
        assert_equal_and_close(&counted, &declared);
    }
}

/* Scripts contribute values to the status, so its depth can exceed the limit of a reader. */
static void write_deep_field(struct buffer *out)
{
    write_text(out, "deep");
    for (unsigned i = 0; i < 100; i++) {
        write_array(out, 2);
        write_bin(out, bytes_of_string("\x81\xc1"));
    }
    write_f64(out, 0.5);
}

static void nested_values_are_not_counted(void **state)
{
    (void)state;
    struct buffer counted = {0}, declared = {0};
    struct open_map outer = map_begin(&counted);
    write_text(&counted, "inner");
    struct open_map inner = map_begin(&counted);
    write_pairs(&counted, 20);
    map_end(inner);
    write_deep_field(&counted);
    map_end(outer);

    write_map(&declared, 2);
    write_text(&declared, "inner");
    write_map(&declared, 20);
    write_pairs(&declared, 20);
    write_deep_field(&declared);
    assert_equal_and_close(&counted, &declared);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(header_has_the_shortest_encoding),
        cmocka_unit_test(nested_values_are_not_counted),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
