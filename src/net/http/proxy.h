/* Selects the proxy for a URL from the node settings and the environment.
 *
 *     http_proxy=http://user:password@proxy.example:3128
 *     no_proxy=localhost,.internal.example,10.0.0.0/8,hook.example:8080
 *
 * libcurl's own selection is not used because it ignores HTTP_PROXY in upper case and no_proxy
 * entries with a port, and because version 7.88 does not match IPv6 networks. */
#ifndef MK_NET_HTTP_PROXY_H
#define MK_NET_HTTP_PROXY_H

#include "base/url.h"

/* If a field is NULL, the corresponding environment variable is used. */
struct http_proxy_settings {
    const char *http, *https, *no_proxy;
};

/* Returns the value for CURLOPT_PROXY, borrowed from the settings or the environment. The string is
 * empty if the request must be sent directly. */
const char *http_proxy_select(const struct http_proxy_settings *settings, const struct url *url);

#endif
