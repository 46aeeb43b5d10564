#include "os/descriptors.h"

#include "os/rlimits.h"

enum {
    ACCEPTED_MAX = 256,
    SOCKETS_MAX = 1024,
    /* Descriptors for internal use: three per child process, one per script request. */
    OWN_MAX = 3072,
    /* Sixteenths of the open file limit, which apply if that limit is too low. The remaining two
     * are for internal use. */
    CLIENTS_SHARE = 8,
    HTTP_SHARE = 3,
    ACCEPTED_SHARE = 2,
    SOCKETS_SHARE = 1,
};

static uint32_t min_u32(uint32_t a, uint32_t b)
{
    return a < b ? a : b;
}

/* Returns the number of descriptors that are available afterward, but at most `wanted`. */
static uint32_t raise_limit(uint32_t wanted)
{
    struct rlimit limit;
    if (getrlimit(RLIMIT_NOFILE, &limit) == 0 && limit.rlim_cur < wanted) {
        rlimits_set(RLIMIT_NOFILE, wanted);
        getrlimit(RLIMIT_NOFILE, &limit);
    }
    return limit.rlim_cur < wanted ? (uint32_t)limit.rlim_cur : wanted;
}

struct descriptors descriptors_allocate(uint32_t clients_wanted, uint32_t http_wanted)
{
    uint32_t wanted = clients_wanted + http_wanted + ACCEPTED_MAX + SOCKETS_MAX + OWN_MAX;
    uint32_t limit = raise_limit(wanted);
    struct descriptors d = {.limit = limit,
                            .clients = clients_wanted,
                            .http = http_wanted,
                            .accepted = ACCEPTED_MAX,
                            .sockets = SOCKETS_MAX};
    if (limit < wanted) {
        d.clients = min_u32(d.clients, limit * CLIENTS_SHARE / 16);
        d.accepted = min_u32(d.accepted, limit * ACCEPTED_SHARE / 16);
        d.sockets = min_u32(d.sockets, limit * SOCKETS_SHARE / 16);
        /* HTTP connections may use all descriptors that the others leave, if that is more than
         * their share. */
        const uint32_t others = d.clients + d.accepted + d.sockets + OWN_MAX;
        const uint32_t share = limit * HTTP_SHARE / 16;
        d.http = min_u32(d.http, limit > others + share ? limit - others : share);
    }
    return d;
}
