/* Converts lists of hosts to the values of certificate extensions, in the syntax of
 * x509v3_config(5). A list has DNS names and IP addresses, separated by spaces. All functions skip
 * invalid names, which could inject entries or make a client reject the whole certificate. */
#ifndef MK_NET_TLS_HOSTS_H
#define MK_NET_TLS_HOSTS_H

#include <stdbool.h>

#include "base/bytes.h"

struct tls_host {
    char text[256];
    bool is_address;
};

/* Removes the first host from the list *rest. Returns false if there is none. */
bool tls_hosts_next(const char **rest, struct tls_host *out);
/* Converts "host 10.0.0.1" to "DNS:host,IP:10.0.0.1". out must be empty. */
void tls_hosts_format_alt_names(const char *hosts, struct buffer *out);
/* Writes name constraints (RFC 5280 §4.2.1.10) that permit the DNS names, and leave IP addresses
 * unconstrained. out must be empty. */
void tls_hosts_format_constraints(const char *hosts, struct buffer *out);

#endif
