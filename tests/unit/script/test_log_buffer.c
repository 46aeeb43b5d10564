/* Tests which apps the log buffer keeps. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include <cmocka.h>

#include "script/core/log_buffer.h"
#include "wire/view.h"

static void add(struct log_buffer *lb, const char *app)
{
    log_buffer_add(lb, &(struct log_record){.app = app, .message = bytes_of_string("text")});
}

static uint32_t count_lines(const struct log_buffer *lb, const char *app)
{
    struct buffer lines = {0};
    log_buffer_read(lb, &(struct log_query){.app = app, .tail = UINT64_MAX}, &lines);
    uint32_t count = view_count(buffer_bytes(&lines));
    buffer_close(&lines);
    return count;
}

static void app_that_has_been_silent_for_longest_makes_room(void **state)
{
    (void)state;
    struct log_buffer *lb = log_buffer_new();
    for (unsigned i = 0; i < LOG_BUFFER_APPS_MAX; i++) {
        char name[32];
        snprintf(name, sizeof name, "app%u", i);
        add(lb, "active");
        add(lb, name);
    }
    assert_int_equal(count_lines(lb, "active"), LOG_BUFFER_APPS_MAX);
    assert_int_equal(count_lines(lb, "app0"), 0);
    assert_int_equal(count_lines(lb, "app1"), 1);
    log_buffer_free(lb);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(app_that_has_been_silent_for_longest_makes_room),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
