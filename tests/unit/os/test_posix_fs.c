/* Tests the reserve of file descriptors, and the removal of large files. */
#include "../net/check.h"

#include <fcntl.h>
#include <glob.h>
#include <sys/resource.h>

#include "os/posix_fs.h"

enum { LIMIT = 64 };

static void log_uses_reserved_descriptors(void **state)
{
    (void)state;
    char path[] = "/tmp/mk-posix-fs-XXXXXX";
    struct posix_fs *fs;
    struct fs_file *file;
    struct rlimit before;
    int taken[LIMIT], count = 0;
    assert_non_null(mkdtemp(path));
    assert_int_equal(posix_fs_open(path, &fs, NULL), ERR_OK);
    const struct fs_port *port = posix_fs_port(fs);
    assert_int_equal(port->v->make_dir(port->ctx, "wal"), ERR_OK);
    assert_int_equal(port->v->sync_dir(port->ctx, "wal"), ERR_OK); /* As during node startup. */

    assert_int_equal(getrlimit(RLIMIT_NOFILE, &before), 0);
    const struct rlimit low = {.rlim_cur = LIMIT, .rlim_max = before.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &low), 0);
    while ((taken[count] = open("/dev/null", O_RDONLY)) >= 0) {
        count++;
    }
    for (int i = 0; i < 3; i++) { /* Closing a file replenishes the reserve. */
        assert_int_equal(port->v->open(port->ctx, "wal/1", FS_WRITE | FS_CREATE, &file), ERR_OK);
        assert_int_equal(port->v->sync_dir(port->ctx, "wal"), ERR_OK);
        port->v->close(file);
    }
    while (count > 0) {
        close(taken[--count]);
    }
    setrlimit(RLIMIT_NOFILE, &before);
    port->v->remove(port->ctx, "wal/1");
    posix_fs_close(fs);
    char wal[sizeof path + 4];
    snprintf(wal, sizeof wal, "%s/wal", path);
    rmdir(wal);
    rmdir(path);
}

static size_t count_paths(const char *pattern)
{
    glob_t found;
    assert_int_equal(glob(pattern, 0, NULL, &found), 0);
    size_t count = found.gl_pathc;
    globfree(&found);
    return count;
}

/* Creates and removes a sparse file. Returns false if the size is too large for the file system. */
static bool remove_new_file(const struct fs_port *port, uint64_t size_bytes)
{
    struct fs_file *file;
    const unsigned flags = FS_WRITE | FS_CREATE | FS_EXCLUSIVE;
    assert_int_equal(port->v->open(port->ctx, "file", flags, &file), ERR_OK);
    enum err err = port->v->truncate(file, size_bytes);
    port->v->close(file);
    assert_int_equal(port->v->remove(port->ctx, "file"), ERR_OK);
    assert_int_equal(port->v->remove(port->ctx, "file"), ERR_NOT_FOUND);
    return err == ERR_OK;
}

static void large_file_is_freed_by_another_thread_unless_space_is_short(void **state)
{
    (void)state;
    char path[] = "/tmp/mk-posix-fs-XXXXXX";
    struct posix_fs *fs;
    const size_t descriptors = count_paths("/proc/self/fd/*");
    const size_t threads = count_paths("/proc/self/task/*");
    assert_non_null(mkdtemp(path));
    assert_int_equal(posix_fs_open(path, &fs, NULL), ERR_OK);
    const struct fs_port *port = posix_fs_port(fs);

    assert_true(remove_new_file(port, 1 << 20));
    (void)remove_new_file(port, port->v->capacity_bytes(port->ctx) + 1);
    assert_int_equal(count_paths("/proc/self/task/*"), threads);

    for (int i = 0; i < 3; i++) {
        assert_true(remove_new_file(port, 16 << 20));
    }
    assert_true(count_paths("/proc/self/task/*") > threads);
    posix_fs_close(fs);
    assert_int_equal(count_paths("/proc/self/fd/*"), descriptors);
    assert_int_equal(rmdir(path), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(log_uses_reserved_descriptors),
        cmocka_unit_test(large_file_is_freed_by_another_thread_unless_space_is_short),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
