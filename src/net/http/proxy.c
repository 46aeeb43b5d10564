#include "net/http/proxy.h"

#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/alloc.h"
#include "net/address.h"

/* Returns true if the first bits of two addresses are equal. */
static bool have_same_prefix(const uint8_t *a, const uint8_t *b, unsigned bits)
{
    unsigned whole_bytes = bits / 8, rest_bits = bits % 8;
    if (memcmp(a, b, whole_bytes) != 0) {
        return false;
    }
    return rest_bits == 0 || (a[whole_bytes] ^ b[whole_bytes]) >> (8 - rest_bits) == 0;
}

/* The network is a single address or a CIDR block such as "10.0.0.0/8". */
static bool is_in_network(const char *host, const char *network)
{
    uint8_t a[16], b[16];
    char address[ADDRESS_TEXT_MAX];
    size_t size = strcspn(network, "/");
    snprintf(address, sizeof address, "%.*s", (int)size, network);
    int family = strchr(host, ':') != NULL ? AF_INET6 : AF_INET;
    unsigned long bits_max = family == AF_INET6 ? 128 : 32, bits = bits_max;
    if (network[size] == '/') {
        char *end;
        bits = strtoul(network + size + 1, &end, 10);
        if (end == network + size + 1 || *end != 0 || bits > bits_max) {
            return false;
        }
    }
    return inet_pton(family, host, a) == 1 && inet_pton(family, address, b) == 1 &&
           have_same_prefix(a, b, (unsigned)bits);
}

/* Returns true if the host is the named domain or one of its subdomains. */
static bool is_in_domain(const char *host, const char *name)
{
    size_t host_size = strlen(host), size = strlen(name);
    return size > 0 && size <= host_size && strcasecmp(host + host_size - size, name) == 0 &&
           (size == host_size || host[host_size - size - 1] == '.');
}

/* Tests one entry of no_proxy. An entry without a port is given the URL's, and so matches any
 * port. */
static bool entry_matches(const char *entry, const struct url *url)
{
    struct address a;
    if (*entry == 0 || address_split(entry, url->port, &a, NULL) != ERR_OK || a.port != url->port) {
        return false;
    }
    struct in_addr ipv4;
    bool is_numeric = strchr(url->host, ':') != NULL || inet_pton(AF_INET, url->host, &ipv4) == 1;
    if (strcmp(a.host, "*") == 0) {
        return true;
    }
    if (is_numeric) {
        return is_in_network(url->host, a.host);
    }
    return is_in_domain(url->host, a.host[0] == '.' ? a.host + 1 : a.host);
}

static bool is_excluded(const char *no_proxy, const struct url *url)
{
    char *list = alloc_string(no_proxy), *rest = list;
    bool found = false;
    while (!found && rest != NULL) {
        found = entry_matches(strsep(&rest, ", \t"), url);
    }
    free(list);
    return found;
}

/* Returns value, or else the first of the two variables that is set, or NULL. upper may be NULL. */
static const char *value_or_env(const char *value, const char *lower, const char *upper)
{
    if (value == NULL) {
        value = getenv(lower);
    }
    if (value == NULL && upper != NULL) {
        value = getenv(upper);
    }
    return value;
}

const char *http_proxy_select(const struct http_proxy_settings *settings, const struct url *url)
{
    const char *no_proxy = value_or_env(settings->no_proxy, "no_proxy", "NO_PROXY");
    if (no_proxy != NULL && is_excluded(no_proxy, url)) {
        return "";
    }
    /* Under CGI, a remote client controls HTTP_PROXY through the Proxy header. */
    const char *upper = getenv("REQUEST_METHOD") == NULL ? "HTTP_PROXY" : NULL;
    const char *proxy = url->tls ? value_or_env(settings->https, "https_proxy", "HTTPS_PROXY")
                                 : value_or_env(settings->http, "http_proxy", upper);
    proxy = value_or_env(proxy, "all_proxy", "ALL_PROXY");
    return proxy != NULL ? proxy : "";
}
