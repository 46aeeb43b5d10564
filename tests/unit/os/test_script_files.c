/* Tests that script file operations on the real file system are atomic, ordered and never block
 * indefinitely. */
#include <fcntl.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#include <cmocka.h>

#include "base/alloc.h"
#include "base/queue.h"
#include "os/file_access.h"
#include "os/script_files.h"
#include "wire/file_reply.h"
#include "wire/reader.h"

struct reply {
    uint64_t call;
    enum err err;
    char *message;
    struct slice result;
};

struct fixture {
    char dir[64]; /* Test directory, which contains the node's directory. */
    struct script_files *files;
    struct queue replies;
    uint64_t calls;
};

static void on_reply(void *ctx, uint64_t call, enum err err, const char *message,
                     struct slice result_take)
{
    struct fixture *f = ctx;
    struct reply *a = NEW(struct reply);
    *a = (struct reply){.call = call,
                        .err = err,
                        .message = alloc_string(message != NULL ? message : ""),
                        .result = result_take};
    assert_true(queue_push(&f->replies, a));
}

static int set_up(void **state)
{
    static struct fixture f;
    memset(&f, 0, sizeof f);
    snprintf(f.dir, sizeof f.dir, "/tmp/moonkeeper-files-XXXXXX");
    assert_non_null(mkdtemp(f.dir));
    queue_init(&f.replies, 1000, NULL, NULL);
    char own[96];
    snprintf(own, sizeof own, "%s/own", f.dir);
    f.files =
        script_files_new(&(struct script_files_options){.dir = own, .reply = on_reply, .ctx = &f});
    *state = &f;
    return 0;
}

static int tear_down(void **state)
{
    struct fixture *f = *state;
    script_files_free(f->files);
    queue_close(&f->replies);
    char command[128];
    snprintf(command, sizeof command, "rm -r %s", f->dir);
    return system(command);
}

static void submit(struct fixture *f, enum files_operation operation, const char *path)
{
    const struct files_port *port = script_files_port(f->files);
    port->submit(port->ctx, ++f->calls,
                 &(struct files_request){.operation = operation, .path = path});
}

static void submit_write(struct fixture *f, const char *path, const char *text, int mode)
{
    const struct files_port *port = script_files_port(f->files);
    port->submit(
        port->ctx, ++f->calls,
        &(struct files_request){
            .operation = FILES_WRITE, .path = path, .data = bytes_of_string(text), .mode = mode});
}

/* Asserts the next reply's status. `text` is the expected content, or part of the error message. */
static void expect(struct fixture *f, enum err err, const char *text)
{
    struct reply *a = queue_wait(&f->replies);
    assert_int_equal(a->err, err);
    if (err != ERR_OK) {
        if (strstr(a->message, text) == NULL) {
            fail_msg("'%s' is not in: %s", text, a->message);
        }
    } else if (text != NULL) {
        struct reader r = reader_of(slice_bytes(a->result));
        struct bytes content = read_str_or_bin(&r, UINT32_MAX);
        assert_int_equal(content.size, strlen(text));
        assert_memory_equal(content.data, text, content.size);
    } else {
        assert_int_equal(a->result.size, 0);
    }
    slice_close(&a->result);
    free(a->message);
    free(a);
}

static void expect_read(struct fixture *f, const char *path, enum err err, const char *text)
{
    submit(f, FILES_READ, path);
    expect(f, err, text);
}

static void expect_write(struct fixture *f, const char *path, const char *text, enum err err,
                         const char *message)
{
    submit_write(f, path, text, FILES_MODE_DEFAULT);
    expect(f, err, message);
}

static const char *temp_path(const struct fixture *f, const char *name)
{
    static char path[256];
    snprintf(path, sizeof path, "%s/%s", f->dir, name);
    return path;
}

static void file_contents_round_trip(void **state)
{
    struct fixture *f = *state;
    expect_read(f, "state.json", ERR_NOT_FOUND, "state.json: no such file");
    expect_write(f, "state.json", "one", ERR_OK, NULL);
    expect_read(f, "state.json", ERR_OK, "one");
    expect_write(f, "state.json", "", ERR_OK, NULL);
    expect_read(f, "state.json", ERR_OK, "");
    expect_write(f, "a/b/c.txt", "below", ERR_OK, NULL);
    expect_read(f, temp_path(f, "own/a/b/c.txt"), ERR_OK, "below");
    expect_write(f, temp_path(f, "abs.txt"), "absolute", ERR_OK, NULL);
    expect_read(f, temp_path(f, "abs.txt"), ERR_OK, "absolute");
    assert_int_equal(access(temp_path(f, "own/state.json"), F_OK), 0);
}

static void kernel_settings_can_be_read(void **state)
{
    expect_read(*state, "/proc/sys/kernel/ostype", ERR_OK, "Linux\n");
}

static void failures_name_the_path_and_the_reason(void **state)
{
    struct fixture *f = *state;
    expect_write(f, temp_path(f, "no/folder.txt"), "x", ERR_NOT_FOUND,
                 "no/folder.txt: no such directory");
    expect_write(f, "a/b", "x", ERR_OK, NULL);
    expect_read(f, "a", ERR_IO, "a: not a regular file");
    expect_write(f, "a", "x", ERR_IO, "a: Is a directory");
    expect_write(f, "a/b/c", "x", ERR_IO, "a/b/c: Not a directory");
    assert_int_equal(mkfifo(temp_path(f, "pipe"), 0600), 0);
    expect_read(f, temp_path(f, "pipe"), ERR_IO, "not a regular file");
    assert_int_equal(truncate(temp_path(f, "own/a/b"), FILES_BYTES_MAX + 1), 0);
    expect_read(f, "a/b", ERR_TOO_LARGE, "a/b: file is larger than 4 MiB");
    expect_read(f, "/dev/zero", ERR_IO, "not a regular file");
}

static void overwrite_preserves_mode_and_symlink(void **state)
{
    struct fixture *f = *state;
    struct stat info;
    expect_write(f, temp_path(f, "real"), "one", ERR_OK, NULL);
    assert_int_equal(chmod(temp_path(f, "real"), 0640), 0);
    assert_int_equal(symlink("real", temp_path(f, "link")), 0);
    expect_write(f, temp_path(f, "link"), "two", ERR_OK, NULL);
    expect_read(f, temp_path(f, "real"), ERR_OK, "two");
    assert_int_equal(lstat(temp_path(f, "link"), &info), 0);
    assert_true(S_ISLNK(info.st_mode));
    assert_int_equal(stat(temp_path(f, "real"), &info), 0);
    assert_int_equal(info.st_mode & 07777, 0640);
    char command[128];
    snprintf(command, sizeof command, "ls -A %s | wc -l | grep -qx 2", f->dir);
    assert_int_equal(system(command), 0);
}

#define ACCESS_ACL "system.posix_acl_access"

/* user::rw- user:0:r-- group::--- mask::r-- other::---, in the format of linux/posix_acl_xattr.h */
static const char acl[] = "\2\0\0\0"
                          "\1\0\6\0\377\377\377\377"
                          "\2\0\4\0\0\0\0\0"
                          "\4\0\0\0\377\377\377\377"
                          "\20\0\4\0\377\377\377\377"
                          "\40\0\0\0\377\377\377\377";

static void overwrite_neither_drops_nor_inherits_an_acl(void **state)
{
    struct fixture *f = *state;
    const size_t acl_size = sizeof acl - 1;
    expect_write(f, temp_path(f, "with"), "one", ERR_OK, NULL);
    expect_write(f, temp_path(f, "without"), "one", ERR_OK, NULL);
    if (setxattr(temp_path(f, "with"), ACCESS_ACL, acl, acl_size, 0) != 0) {
        skip(); /* The file system has no ACLs. */
    }
    char found[sizeof acl];
    submit_write(f, temp_path(f, "with"), "two", 0640); /* the mode that stat() reports */
    expect(f, ERR_OK, NULL);
    assert_int_equal(getxattr(temp_path(f, "with"), ACCESS_ACL, found, sizeof found), acl_size);
    assert_memory_equal(found, acl, acl_size);

    assert_int_equal(setxattr(f->dir, "system.posix_acl_default", acl, acl_size, 0), 0);
    expect_write(f, temp_path(f, "without"), "two", ERR_OK, NULL);
    assert_int_equal(getxattr(temp_path(f, "without"), ACCESS_ACL, found, sizeof found), -1);
}

/* Whoever opens the temporary file keeps that access after its mode and group have changed. */
static void copied_acl_admits_nobody_until_the_mode_is_set(void **state)
{
    struct fixture *f = *state;
    expect_write(f, temp_path(f, "old"), "one", ERR_OK, NULL);
    if (setxattr(temp_path(f, "old"), ACCESS_ACL, acl, sizeof acl - 1, 0) != 0) {
        skip(); /* The file system has no ACLs. */
    }
    assert_int_equal(chmod(temp_path(f, "old"), 0644), 0);
    const int descriptor = open(temp_path(f, "new"), O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    assert_int_equal(file_access_copy(temp_path(f, "old"), descriptor), ERR_OK);
    struct stat status;
    assert_int_equal(fstat(descriptor, &status), 0);
    close(descriptor);
    assert_int_equal(status.st_mode & 0777, 0600);
}

static void mode_applies_to_new_and_existing_files(void **state)
{
    static const int modes[] = {0600, 0777, 0400};
    struct fixture *f = *state;
    for (size_t i = 0; i < sizeof modes / sizeof modes[0]; i++) {
        struct stat info;
        submit_write(f, temp_path(f, "a"), "x", modes[i]);
        expect(f, ERR_OK, NULL);
        assert_int_equal(stat(temp_path(f, "a"), &info), 0);
        assert_int_equal(info.st_mode & 07777, modes[i]);
    }
}

/* Nodes in different containers can share a directory and have the same PID. */
static void temporary_files_of_other_nodes_are_preserved(void **state)
{
    struct fixture *f = *state;
    char name[32];
    snprintf(name, sizeof name, ".mk-new-%u", (unsigned)getpid());
    FILE *theirs = fopen(temp_path(f, name), "we");
    assert_non_null(theirs);
    expect_write(f, temp_path(f, "ours"), "ours", ERR_OK, NULL);
    expect_read(f, temp_path(f, "ours"), ERR_OK, "ours");
    assert_int_equal(access(temp_path(f, name), F_OK), 0);
    fclose(theirs);
}

static void stale_temporary_files_are_removed(void **state)
{
    struct fixture *f = *state;
    char command[300];
    snprintf(command, sizeof command,
             "cd %s && mkdir -p own/a && touch own/.mk-new-7 own/a/.mk-new-8 own/a/b .mk-new-9 &&"
             " ln -s ../.. own/a/out",
             f->dir);
    assert_int_equal(system(command), 0);
    expect_read(f, "a/b", ERR_OK, "");
    assert_int_equal(access(temp_path(f, "own/.mk-new-7"), F_OK), -1);
    assert_int_equal(access(temp_path(f, "own/a/.mk-new-8"), F_OK), -1);
    assert_int_equal(access(temp_path(f, ".mk-new-9"), F_OK),
                     0); /* Outside the node's directory. */
    expect_read(f, ".mk-new-9", ERR_NOT_FOUND, "no such file");
}

static void calls_run_asynchronously_in_order(void **state)
{
    struct fixture *f = *state;
    for (int i = 0; i < 20; i++) {
        char text[16];
        snprintf(text, sizeof text, "%d", i);
        submit_write(f, "n", text, FILES_MODE_DEFAULT);
        submit(f, FILES_READ, "n");
    }
    for (int i = 0; i < 20; i++) {
        char text[16];
        snprintf(text, sizeof text, "%d", i);
        expect(f, ERR_OK, NULL);
        expect(f, ERR_OK, text);
    }
}

static void threads_are_bounded(void **state)
{
    struct fixture *f = *state;
    const struct files_port *port = script_files_port(f->files);
    for (int i = 0; i <= SCRIPT_FILES_THREADS_MAX; i++) {
        char app[16];
        snprintf(app, sizeof app, "%d", i);
        port->submit(port->ctx, ++f->calls,
                     &(struct files_request){.operation = FILES_READ, .app = app, .path = "a"});
        expect(f, i < SCRIPT_FILES_THREADS_MAX ? ERR_NOT_FOUND : ERR_BUSY, "");
    }
}

static void no_replies_are_sent_after_stop(void **state)
{
    struct fixture *f = *state;
    expect_write(f, "n", "x", ERR_OK, NULL);
    script_files_stop(f->files);
    submit(f, FILES_READ, "n");
    assert_null(queue_pop(&f->replies));
}

static void removing_a_symlink_preserves_its_target(void **state)
{
    struct fixture *f = *state;
    expect_write(f, "target", "kept", ERR_OK, NULL);
    assert_int_equal(symlink("target", temp_path(f, "own/link")), 0);
    submit(f, FILES_REMOVE, "link");
    expect(f, ERR_OK, NULL);
    expect_read(f, "link", ERR_NOT_FOUND, "no such file");
    expect_read(f, "target", ERR_OK, "kept");
}

static void oversized_directory_is_not_truncated(void **state)
{
    struct fixture *f = *state;
    expect_write(f, "first", "", ERR_OK, NULL);
    int dir = open(temp_path(f, "own"), O_RDONLY | O_DIRECTORY);
    for (int i = 0; i < FILE_NAMES_MAX; i++) {
        char name[16];
        snprintf(name, sizeof name, "%d", i);
        assert_int_equal(linkat(dir, "first", dir, name, 0), 0);
    }
    close(dir);
    submit(f, FILES_LIST, "");
    expect(f, ERR_TOO_LARGE, "more than 10000 entries");
}

static void discard_reply(void *ctx, uint64_t call, enum err err, const char *message,
                          struct slice result_take)
{
    (void)ctx, (void)call, (void)err, (void)message;
    slice_close(&result_take);
}

static void *read_once(void *files)
{
    const struct files_port *files_port = script_files_port(files);
    files_port->submit(files_port->ctx, 1,
                       &(struct files_request){.operation = FILES_READ, .path = "n"});
    return NULL;
}

/* The first call starts the file thread. If a concurrent stop missed that thread, freeing the
 * object would block forever. */
static void stop_can_race_with_the_first_call(void **state)
{
    struct fixture *f = *state;
    for (int i = 0; i < 1000; i++) {
        struct script_files *files =
            script_files_new(&(struct script_files_options){.dir = f->dir, .reply = discard_reply});
        pthread_t caller;
        assert_int_equal(pthread_create(&caller, NULL, read_once, files), 0);
        usleep((useconds_t)(i % 50)); /* Varies the interleaving. */
        script_files_stop(files);
        pthread_join(caller, NULL);
        script_files_free(files);
    }
}

static void submit_append(struct fixture *f, const char *path, const char *text)
{
    const struct files_port *port = script_files_port(f->files);
    port->submit(port->ctx, ++f->calls,
                 &(struct files_request){.operation = FILES_APPEND,
                                         .path = path,
                                         .data = bytes_of_string(text),
                                         .mode = FILES_MODE_DEFAULT});
}

static void failed_append_leaves_no_partial_record(void **state)
{
    struct fixture *f = *state;
    submit_append(f, "a/log", "first\n");
    expect(f, ERR_OK, NULL);
    struct rlimit before;
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &before), 0);
    /* The kernel writes the part that fits, as on a full disk. */
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &(struct rlimit){9, before.rlim_max}), 0);
    submit_append(f, "a/log", "second\n");
    expect(f, ERR_IO, "a/log: File too large");
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &before), 0);
    expect_read(f, "a/log", ERR_OK, "first\n");
    submit_append(f, "/dev/null", "x");
    expect(f, ERR_IO, "not a regular file");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(file_contents_round_trip, set_up, tear_down),
        cmocka_unit_test_setup_teardown(failed_append_leaves_no_partial_record, set_up, tear_down),
        cmocka_unit_test_setup_teardown(kernel_settings_can_be_read, set_up, tear_down),
        cmocka_unit_test_setup_teardown(failures_name_the_path_and_the_reason, set_up, tear_down),
        cmocka_unit_test_setup_teardown(overwrite_preserves_mode_and_symlink, set_up, tear_down),
        cmocka_unit_test_setup_teardown(overwrite_neither_drops_nor_inherits_an_acl, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(copied_acl_admits_nobody_until_the_mode_is_set, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(mode_applies_to_new_and_existing_files, set_up, tear_down),
        cmocka_unit_test_setup_teardown(temporary_files_of_other_nodes_are_preserved, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(stale_temporary_files_are_removed, set_up, tear_down),
        cmocka_unit_test_setup_teardown(removing_a_symlink_preserves_its_target, set_up, tear_down),
        cmocka_unit_test_setup_teardown(oversized_directory_is_not_truncated, set_up, tear_down),
        cmocka_unit_test_setup_teardown(calls_run_asynchronously_in_order, set_up, tear_down),
        cmocka_unit_test_setup_teardown(threads_are_bounded, set_up, tear_down),
        cmocka_unit_test_setup_teardown(no_replies_are_sent_after_stop, set_up, tear_down),
        cmocka_unit_test_setup_teardown(stop_can_race_with_the_first_call, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
