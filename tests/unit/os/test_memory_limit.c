/* Tests the parsing of cgroup memory limits in a temporary copy of /proc and /sys. */
#include "../net/check.h"

#include <ftw.h>
#include <limits.h>
#include <sys/stat.h>

#include "os/memory_limit.h"

static char root[PATH_MAX / 2];

static int create_root(void **state)
{
    (void)state;
    snprintf(root, sizeof root, "/tmp/mk-memory-limit-XXXXXX");
    return mkdtemp(root) == NULL;
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *walk)
{
    (void)status, (void)type, (void)walk;
    return remove(path);
}

static int remove_root(void **state)
{
    (void)state;
    return nftw(root, remove_entry, 8, FTW_DEPTH | FTW_PHYS);
}

/* Writes a file below the root and creates its parent directories. */
static void write_file(const char *name, const char *text)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", root, name);
    for (char *slash = path + strlen(root); (slash = strchr(slash + 1, '/')) != NULL;) {
        *slash = '\0';
        mkdir(path, 0700);
        *slash = '/';
    }
    FILE *file = fopen(path, "we");
    assert_non_null(file);
    fputs(text, file);
    assert_int_equal(fclose(file), 0);
}

static void v2_limit_is_the_lowest_in_the_hierarchy(void **state)
{
    (void)state;
    write_file("proc/self/cgroup", "0::/system.slice/a.service\n");
    write_file("sys/fs/cgroup/system.slice/a.service/memory.max", "max\n");
    assert_int_equal(memory_limit_cgroup_bytes(root), UINT64_MAX);
    write_file("sys/fs/cgroup/system.slice/memory.max", "3000\n");
    assert_int_equal(memory_limit_cgroup_bytes(root), 3000);
    write_file("sys/fs/cgroup/system.slice/a.service/memory.max", "2000\n");
    assert_int_equal(memory_limit_cgroup_bytes(root), 2000);
}

static void v1_limit_is_found_at_the_mount_point_of_a_container(void **state)
{
    (void)state;
    write_file("proc/self/cgroup", "5:pids:/docker/a\n4:memory:/docker/a\n0::/\n");
    write_file("sys/fs/cgroup/memory/memory.limit_in_bytes", "524288000\n");
    assert_int_equal(memory_limit_cgroup_bytes(root), 524288000);
}

static void missing_files_mean_no_limit(void **state)
{
    (void)state;
    assert_int_equal(memory_limit_cgroup_bytes(root), UINT64_MAX);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, create_root, remove_root)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(v2_limit_is_the_lowest_in_the_hierarchy),
        TEST(v1_limit_is_found_at_the_mount_point_of_a_container),
        TEST(missing_files_mean_no_limit),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
