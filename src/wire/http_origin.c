#include "wire/http_origin.h"

#include <arpa/inet.h>
#include <string.h>
#include <strings.h>

/* Returns true if origin equals host after removing the scheme. */
static bool origin_matches_host(struct bytes origin, struct bytes host)
{
    static const char mark[] = "://";
    size_t mark_size = sizeof mark - 1;
    for (size_t at = 0; at + mark_size <= origin.size; at++) {
        const uint8_t *name = origin.data + at + mark_size;
        if (memcmp(origin.data + at, mark, mark_size) == 0) {
            size_t size = origin.size - at - mark_size;
            return host.data != NULL && size == host.size && memcmp(name, host.data, size) == 0;
        }
    }
    return false;
}

bool http_is_cross_origin(const struct http_origin_headers *headers)
{
    if (headers->fetch_site.data != NULL) { /* "none" means user-initiated navigation. */
        return !bytes_is(headers->fetch_site, "same-origin") &&
               !bytes_is(headers->fetch_site, "none");
    }
    return headers->origin.data != NULL && !origin_matches_host(headers->origin, headers->host);
}

/* Returns true if name is in a space-separated list. Ignores case. */
static bool list_contains(const char *names, const char *name)
{
    size_t size = strlen(name);
    names += strspn(names, " ");
    while (*names != 0) {
        size_t length = strcspn(names, " ");
        if (length == size && strncasecmp(names, name, size) == 0) {
            return true;
        }
        names += length;
        names += strspn(names, " ");
    }
    return false;
}

bool http_host_is_known(struct bytes host, const char *names)
{
    char name[256];
    uint8_t address[16];
    if (host.size >= sizeof name) {
        return false;
    }
    memcpy(name, host.data != NULL ? host.data : (const uint8_t *)"", host.size);
    name[host.size] = 0;
    if (name[0] == '[') { /* An IPv6 address, possibly followed by a port. */
        name[strcspn(name, "]")] = 0;
        return inet_pton(AF_INET6, name + 1, address) == 1;
    }
    size_t size = strcspn(name, ":");
    if (size > 0 && name[size - 1] == '.') {
        size--; /* Ignore a trailing dot. */
    }
    name[size] = 0;
    /* A browser always sends a host name, so a request without one cannot be a rebinding attack. */
    return size == 0 || inet_pton(AF_INET, name, address) == 1 ||
           list_contains("localhost", name) || list_contains(names, name);
}
