#include "os/memory_limit.h"

#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "base/min.h"

/* Returns UINT64_MAX if the file is missing or contains "max". */
static uint64_t read_limit(const char *path)
{
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return UINT64_MAX;
    }
    char text[32];
    uint64_t limit = fgets(text, sizeof text, file) != NULL ? strtoull(text, NULL, 10) : 0;
    fclose(file);
    return limit != 0 ? limit : UINT64_MAX;
}

/* Returns the lowest limit from group up to the root. Overwrites group. */
static uint64_t hierarchy_limit(const char *root, const char *mount, char *group, const char *file)
{
    uint64_t limit = UINT64_MAX;
    for (char *end = group + strcspn(group, "\n"); end != NULL; end = strrchr(group, '/')) {
        char path[2 * PATH_MAX];
        *end = '\0';
        snprintf(path, sizeof path, "%s%s%s/%s", root, mount, group, file);
        limit = min_u64(limit, read_limit(path));
    }
    return limit;
}

uint64_t memory_limit_cgroup_bytes(const char *root)
{
    /* Each line is ID:CONTROLLERS:GROUP. Cgroup v2 has the ID 0 and no controllers; see cgroups(7). */
    static const char v1[] = ":memory:", v2[] = "0::";
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/proc/self/cgroup", root);
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return UINT64_MAX;
    }
    uint64_t limit = UINT64_MAX;
    char line[PATH_MAX];
    while (fgets(line, sizeof line, file) != NULL) {
        char *controller = strstr(line, v1);
        if (strncmp(line, v2, strlen(v2)) == 0) {
            limit = min_u64(
                limit, hierarchy_limit(root, "/sys/fs/cgroup", line + strlen(v2), "memory.max"));
        } else if (controller != NULL) {
            limit =
                min_u64(limit, hierarchy_limit(root, "/sys/fs/cgroup/memory",
                                               controller + strlen(v1), "memory.limit_in_bytes"));
        }
    }
    fclose(file);
    return limit;
}

static uint64_t resource_limit(unsigned resource)
{
    struct rlimit limit;
    bool is_limited = getrlimit(resource, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY;
    return is_limited ? limit.rlim_cur : UINT64_MAX;
}

uint64_t memory_limit_bytes(void)
{
    long pages = sysconf(_SC_PHYS_PAGES);
    uint64_t physical = pages > 0 ? (uint64_t)pages * (uint64_t)sysconf(_SC_PAGESIZE) : UINT64_MAX;
    return min_u64(min_u64(physical, memory_limit_cgroup_bytes("")),
                   min_u64(resource_limit(RLIMIT_DATA), resource_limit(RLIMIT_AS)));
}

uint64_t memory_resident_bytes(void)
{
    FILE *file = fopen("/proc/self/statm", "re");
    if (file == NULL) {
        return 0;
    }
    char line[128];
    /* The second field is the number of resident pages. */
    const char *pages = fgets(line, sizeof line, file) != NULL ? strchr(line, ' ') : NULL;
    fclose(file);
    return pages != NULL ? strtoull(pages, NULL, 10) * (uint64_t)sysconf(_SC_PAGESIZE) : 0;
}
