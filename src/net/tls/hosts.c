#include "net/tls/hosts.h"

#include <stdio.h>
#include <string.h>
#include <strings.h>

#include <arpa/inet.h>

static const char *skip_wildcard(const char *name)
{
    return strncmp(name, "*.", 2) == 0 ? name + 2 : name;
}

/* Returns true for non-empty labels that are separated by dots, optionally after "*.". */
static bool is_valid_name(const char *name)
{
    static const char plain[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_";
    const char *label = skip_wildcard(name);
    size_t size;
    while ((size = strspn(label, plain)) > 0 && label[size] == '.') {
        label += size + 1;
    }
    return size > 0 && label[size] == 0;
}

bool tls_hosts_next(const char **rest, struct tls_host *out)
{
    for (;;) {
        const char *host = *rest + strspn(*rest, " ");
        size_t size = strcspn(host, " ");
        if (size == 0) {
            return false;
        }
        *rest = host + size;
        if (host[size - 1] == '.') {
            size--; /* Certificates omit the final dot of an absolute name. */
        }
        snprintf(out->text, sizeof out->text, "%.*s", (int)size, host);
        struct in6_addr number;
        out->is_address = inet_pton(AF_INET, out->text, &number) == 1 ||
                          inet_pton(AF_INET6, out->text, &number) == 1;
        bool is_complete = size < sizeof out->text;
        if (is_complete && (out->is_address || is_valid_name(out->text))) {
            return true;
        }
    }
}

static void add_entry(const char *prefix, const char *host, struct buffer *out)
{
    buffer_add_format(out, "%s%s%s", out->size > 0 ? "," : "", prefix, host);
}

void tls_hosts_format_alt_names(const char *hosts, struct buffer *out)
{
    for (struct tls_host host; tls_hosts_next(&hosts, &host);) {
        add_entry(host.is_address ? "IP:" : "DNS:", host.text, out);
    }
}

static bool has_top_level_domain(const char *hosts, const char *domain)
{
    for (struct tls_host host; tls_hosts_next(&hosts, &host);) {
        const char *dot = strrchr(host.text, '.');
        if (dot != NULL && strcasecmp(dot + 1, domain) == 0) {
            return true;
        }
    }
    return false;
}

void tls_hosts_format_constraints(const char *hosts, struct buffer *out)
{
    const char *rest = hosts;
    for (struct tls_host host; tls_hosts_next(&rest, &host);) {
        if (host.is_address) {
            continue;
        }
        add_entry("permitted;DNS:", skip_wildcard(host.text), out);
        /* A permitted name includes its subdomains, so a host named "dev" would get all of .dev.
         * The subdomains are therefore excluded, unless the list itself has a host among them. */
        if (strchr(host.text, '.') == NULL && !has_top_level_domain(hosts, host.text)) {
            add_entry("excluded;DNS:.", host.text, out);
        }
    }
}
