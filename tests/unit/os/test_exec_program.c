/* Why a program could not be run, told by one that is nowhere, one that may not be run, and a PATH
 * with folders that this user may not read. */
#include "os/process/exec_program.h"

#include <errno.h>
#include <fcntl.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cmocka.h>

enum { NOBODY = 65534, RAN = 200 };

static char top[] = "/tmp/mk-exec-XXXXXX";

static const char *in_top(const char *name)
{
    static char path[2][64];
    static unsigned turn;
    turn ^= 1;
    snprintf(path[turn], sizeof path[turn], "%s/%s", top, name);
    return path[turn];
}

static void write_file(const char *name, mode_t mode)
{
    int fd = open(in_top(name), O_WRONLY | O_CREAT | O_EXCL, 0600);
    assert_true(fd >= 0);
    assert_int_equal(dprintf(fd, "#!/bin/sh\nexit %d\n", RAN), 19);
    assert_int_equal(fchmod(fd, mode), 0);
    close(fd);
}

/* closed/ cannot be read, open/ has a program that runs and one that may not. */
static int make_dirs(void **state)
{
    (void)state;
    assert_non_null(mkdtemp(top));
    assert_int_equal(chmod(top, 0755), 0);
    assert_int_equal(mkdir(in_top("open"), 0755), 0);
    assert_int_equal(mkdir(in_top("closed"), 0755), 0);
    assert_int_equal(mkdir(in_top("open/folder"), 0755), 0);
    write_file("open/good", 0755);
    write_file("open/not-for-you", 0644);
    return chmod(in_top("closed"), 0);
}

static int remove_dirs(void **state)
{
    (void)state;
    unlink(in_top("open/good"));
    unlink(in_top("open/not-for-you"));
    rmdir(in_top("open/folder"));
    rmdir(in_top("open"));
    rmdir(in_top("closed"));
    return rmdir(top);
}

/* As an ordinary user, for root may read all folders: errno, or RAN. */
static int run(const char *program, const char *path)
{
    pid_t pid = fork();
    if (pid == 0) {
        if (setenv("PATH", path, 1) != 0 || chdir(in_top("open")) != 0 ||
            (getuid() == 0 && setuid(NOBODY) != 0)) {
            _exit(EXIT_FAILURE);
        }
        exec_program((const char *const[]){program, NULL}, environ);
        _exit(errno);
    }
    int status = 0;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    return WEXITSTATUS(status);
}

static void what_is_nowhere_is_not_found_whatever_dirs_may_not_be_read(void **state)
{
    (void)state;
    char path[256];
    snprintf(path, sizeof path, "%s:%s:/etc/passwd", in_top("closed"), in_top("open"));
    assert_int_equal(run("no-such-program", path), ENOENT);
    assert_int_equal(run("folder", path), ENOENT);
    assert_int_equal(run("good", path), RAN);
    assert_int_equal(run("not-for-you", path), EACCES);
    /* A file among the folders, and nothing else. */
    assert_int_equal(run("good", "/etc/passwd"), ENOENT);
    /* No name at all is the current folder. */
    assert_int_equal(run("not-for-you", ":/etc/passwd"), EACCES);
    assert_int_equal(run("no-such-program", ":/etc/passwd"), ENOENT);
}

static void a_path_is_told_as_it_is(void **state)
{
    (void)state;
    assert_int_equal(run("./not-for-you", "/bin"), EACCES);
    assert_int_equal(run("../closed/good", "/bin"), EACCES);
    assert_int_equal(run("./no-such-program", "/bin"), ENOENT);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(what_is_nowhere_is_not_found_whatever_dirs_may_not_be_read),
        cmocka_unit_test(a_path_is_told_as_it_is),
    };
    return cmocka_run_group_tests(tests, make_dirs, remove_dirs);
}
