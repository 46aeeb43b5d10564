#include "os/process/cleanup_markers.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>
#include <unistd.h>

#include <cmocka.h>

/* Two successive processes of one member, and another member on the same host. */
static struct cleanup_markers earlier, later, neighbor;

static int set_up(void **state)
{
    (void)state;
    earlier =
        (struct cleanup_markers){.directory = "/tmp/markers-XXXXXX", .member = 1, .process = 1};
    assert_non_null(mkdtemp(earlier.directory));
    later = neighbor = earlier;
    later.process = 2;
    neighbor.member = 2;
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    cleanup_markers_forget(&later, NULL);
    return rmdir(earlier.directory);
}

/* Has the effect of the supervisor's exit. */
static void abandon(struct cleanup_marker marker)
{
    close(marker.fd);
    close(marker.directory_fd);
}

static void append_label(void *ctx, const struct process_failed_cleanup *failure)
{
    buffer_add_format(ctx, "%s%s", failure->label, failure->cause);
}

static void expect_failed(const struct cleanup_markers *all, const char *labels, bool is_pending)
{
    struct buffer found = {0};
    assert_int_equal(cleanup_markers_each_failed(all, append_label, &found),
                     is_pending ? ERR_BUSY : ERR_OK);
    assert_string_equal(buffer_text(&found), labels);
    buffer_close(&found);
}

static void lost_command_is_reported_only_to_later_processes_of_the_member(void **state)
{
    (void)state;
    abandon(cleanup_marker_create(&earlier, "app/undo"));
    expect_failed(&earlier, "", false);
    expect_failed(&neighbor, "", false);
    cleanup_markers_forget(&neighbor, NULL);
    expect_failed(&later, "app/undo", false);
}

static void pending_command_is_neither_reported_nor_forgotten(void **state)
{
    (void)state;
    struct cleanup_marker marker = cleanup_marker_create(&earlier, "app/undo");
    expect_failed(&later, "", true);
    cleanup_markers_forget(&later, NULL);
    cleanup_marker_unlock(&marker);
    expect_failed(&later, "app/undo", false);
    abandon(marker);
}

static void succeed(const struct cleanup_markers *all, const char *label)
{
    struct cleanup_marker marker = cleanup_marker_create(all, label);
    cleanup_marker_remove(&marker);
    abandon(marker);
}

static void only_a_repetition_by_the_same_process_replaces_a_failure(void **state)
{
    (void)state;
    struct cleanup_marker marker = cleanup_marker_create(&earlier, "app/undo");
    succeed(&earlier, "app/undo"); /* This is a concurrent command, not a repetition. */
    abandon(marker);
    succeed(&earlier, "app/other");
    succeed(&later, "app/undo");
    expect_failed(&later, "app/undo", false);
    succeed(&earlier, "app/undo");
    expect_failed(&later, "", false);
}

static void script_forgets_only_its_own_failure(void **state)
{
    (void)state;
    abandon(cleanup_marker_create(&earlier, "app/undo"));
    cleanup_markers_forget(&later, "app/undo");
    cleanup_markers_forget(&earlier, "app/other");
    expect_failed(&later, "app/undo", false);
    cleanup_markers_forget(&earlier, "app/undo");
    expect_failed(&later, "", false);
}

static void failure_outlasts_the_next_registration_until_that_succeeds(void **state)
{
    (void)state;
    struct cleanup_marker marker = cleanup_marker_create(&earlier, "app/undo");
    cleanup_marker_fail(&marker);
    abandon(marker);
    marker = cleanup_marker_create(&earlier, "app/undo");
    expect_failed(&earlier, "app/undo", false);
    expect_failed(&later, "app/undo", true);
    cleanup_marker_remove(&marker);
    abandon(marker);
    expect_failed(&later, "", false);
}

static void failure_keeps_its_latest_cause(void **state)
{
    (void)state;
    struct cleanup_marker marker = cleanup_marker_create(&earlier, "app/undo");
    struct process_failed_cleanup failure = {.label = "app/undo", .cause = " exit status 1"};
    assert_true(cleanup_markers_record(&earlier, &failure));
    failure.cause = " timed out";
    assert_true(cleanup_markers_record(&earlier, &failure));
    cleanup_marker_fail(&marker);
    abandon(marker);
    expect_failed(&earlier, "app/undo timed out", false);
    assert_false(cleanup_markers_record(&(struct cleanup_markers){0}, &failure));
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(lost_command_is_reported_only_to_later_processes_of_the_member),
        TEST(pending_command_is_neither_reported_nor_forgotten),
        TEST(only_a_repetition_by_the_same_process_replaces_a_failure),
        TEST(script_forgets_only_its_own_failure),
        TEST(failure_outlasts_the_next_registration_until_that_succeeds),
        TEST(failure_keeps_its_latest_cause),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
