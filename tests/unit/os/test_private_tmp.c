#include "os/private_tmp.h"

#include <fcntl.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cmocka.h>

#define PRIVATE "/tmp/systemd-private-0123-moonkeeper.service-abc/tmp"

/* Describes the mount of the working directory and one other mount. */
static bool is_private(const char *own_root, const char *other_root)
{
    struct statx info;
    assert_int_equal(statx(AT_FDCWD, ".", 0, STATX_MNT_ID, &info), 0);
    if ((info.stx_mask & STATX_MNT_ID) == 0) {
        print_message("skipped: the kernel does not report mount IDs\n");
        skip();
    }
    int fd = memfd_create("mountinfo", MFD_CLOEXEC), id = (int)info.stx_mnt_id;
    dprintf(fd, "%d 1 8:1 %s /var/tmp rw - ext4 /dev/sda1 rw\n", id + 1, other_root);
    dprintf(fd, "%d 1 8:1 %s /tmp rw - ext4 /dev/sda1 rw\n", id, own_root);
    char path[64];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    bool result = private_tmp_contains(".", path);
    close(fd);
    return result;
}

static void only_the_mount_of_the_path_counts(void **state)
{
    (void)state;
    assert_true(is_private(PRIVATE, "/"));
    assert_false(is_private("/", PRIVATE));
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(only_the_mount_of_the_path_counts)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
