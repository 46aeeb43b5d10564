/* Tests the errors reported for missing programs, non-executable files and unreadable PATH
 * directories. */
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

static char temp_dir[] = "/tmp/mk-exec-XXXXXX";

static const char *temp_path(const char *name)
{
    static char path[2][64];
    static unsigned turn;
    turn ^= 1;
    snprintf(path[turn], sizeof path[turn], "%s/%s", temp_dir, name);
    return path[turn];
}

static void write_file(const char *name, mode_t mode)
{
    int fd = open(temp_path(name), O_WRONLY | O_CREAT | O_EXCL, 0600);
    assert_true(fd >= 0);
    assert_int_equal(dprintf(fd, "#!/bin/sh\nexit %d\n", RAN), 19);
    assert_int_equal(fchmod(fd, mode), 0);
    close(fd);
}

/* Creates closed/, which is unreadable, and open/, with one executable and one non-executable
 * file. */
static int make_dirs(void **state)
{
    (void)state;
    assert_non_null(mkdtemp(temp_dir));
    assert_int_equal(chmod(temp_dir, 0755), 0);
    assert_int_equal(mkdir(temp_path("open"), 0755), 0);
    assert_int_equal(mkdir(temp_path("closed"), 0755), 0);
    assert_int_equal(mkdir(temp_path("open/folder"), 0755), 0);
    write_file("open/good", 0755);
    write_file("open/not-for-you", 0644);
    return chmod(temp_path("closed"), 0);
}

static int remove_dirs(void **state)
{
    (void)state;
    unlink(temp_path("open/good"));
    unlink(temp_path("open/not-for-you"));
    rmdir(temp_path("open/folder"));
    rmdir(temp_path("open"));
    rmdir(temp_path("closed"));
    return rmdir(temp_dir);
}

/* Runs a program as an unprivileged user, because root can read any directory. Returns errno or
 * RAN. */
static int run(const char *program, const char *path)
{
    pid_t pid = fork();
    if (pid == 0) {
        if (setenv("PATH", path, 1) != 0 || chdir(temp_path("open")) != 0 ||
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

static void missing_program_is_enoent_despite_unreadable_dirs(void **state)
{
    (void)state;
    char path[256];
    snprintf(path, sizeof path, "%s:%s:/etc/passwd", temp_path("closed"), temp_path("open"));
    assert_int_equal(run("no-such-program", path), ENOENT);
    assert_int_equal(run("folder", path), ENOENT);
    assert_int_equal(run("good", path), RAN);
    assert_int_equal(run("not-for-you", path), EACCES);
    /* The only PATH entry is a regular file. */
    assert_int_equal(run("good", "/etc/passwd"), ENOENT);
    /* An empty PATH entry means the current directory. */
    assert_int_equal(run("not-for-you", ":/etc/passwd"), EACCES);
    assert_int_equal(run("no-such-program", ":/etc/passwd"), ENOENT);
}

static void explicit_path_reports_original_errno(void **state)
{
    (void)state;
    assert_int_equal(run("./not-for-you", "/bin"), EACCES);
    assert_int_equal(run("../closed/good", "/bin"), EACCES);
    assert_int_equal(run("./no-such-program", "/bin"), ENOENT);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(missing_program_is_enoent_despite_unreadable_dirs),
        cmocka_unit_test(explicit_path_reports_original_errno),
    };
    return cmocka_run_group_tests(tests, make_dirs, remove_dirs);
}
