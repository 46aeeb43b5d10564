/* Tests that a state observer is notified of committed changes only. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "state/state.h"

static void on_change(void *ctx, struct bytes key, struct bytes before, struct bytes after)
{
    buffer_add_format(ctx, "%.*s %.*s>%.*s;", (int)key.size, (const char *)key.data,
                      (int)before.size, before.data != NULL ? (const char *)before.data : "",
                      (int)after.size, after.data != NULL ? (const char *)after.data : "");
}

static void set(struct state *s, const char *key, const char *value)
{
    assert_int_equal(state_set(s, bytes_of_string(key), bytes_of_string(value)), ERR_OK);
}

static void committed_write_is_reported_once(void **state)
{
    (void)state;
    struct state *s = state_new();
    struct buffer changes = {0};
    state_set_listener(s, &(struct state_listener){.prefix = bytes_of_string("k"),
                                                   .changed = on_change,
                                                   .ctx = &changes});
    set(s, "k1", "a");
    set(s, "k1", "a"); /* changes nothing */
    set(s, "other", "a");
    state_begin(s);
    set(s, "k1", "lost");
    state_rollback(s);
    state_begin(s);
    set(s, "k1", "b");
    set(s, "k2", "c");
    assert_string_equal(buffer_text(&changes), "k1 >a;");
    state_commit(s);
    state_delete(s, bytes_of_string("k1"));
    state_delete(s, bytes_of_string("k1"));
    assert_string_equal(buffer_text(&changes), "k1 >a;k1 a>b;k2 >c;k1 b>;");
    buffer_close(&changes);
    state_free(s);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(committed_write_is_reported_once),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
