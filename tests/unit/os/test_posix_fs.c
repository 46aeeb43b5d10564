/* Tests that log files can be opened when the process is out of file descriptors. */
#include "../net/check.h"

#include <fcntl.h>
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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(log_uses_reserved_descriptors),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
