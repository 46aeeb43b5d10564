#include "os/rlimits.h"

#include <stdbool.h>

static struct {
    bool is_changed;
    struct rlimit original;
} limits[RLIM_NLIMITS];

void rlimits_set(unsigned resource, rlim_t soft)
{
    struct rlimit now;
    if (getrlimit(resource, &now) != 0) {
        return;
    }
    if (!limits[resource].is_changed) {
        limits[resource].original = now;
        limits[resource].is_changed = true;
    }
    now.rlim_cur = soft < now.rlim_max ? soft : now.rlim_max;
    setrlimit(resource, &now);
}

void rlimits_restore(void)
{
    for (unsigned i = 0; i < RLIM_NLIMITS; i++) {
        if (limits[i].is_changed) {
            setrlimit(i, &limits[i].original);
        }
    }
}
