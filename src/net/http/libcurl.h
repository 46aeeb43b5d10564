/* Loads libcurl on first use. Linking it directly would map about 30 shared libraries into every
 * CLI command and supervisor, and add about 10 ms to the startup of each. */
#ifndef MK_NET_HTTP_LIBCURL_H
#define MK_NET_HTTP_LIBCURL_H

#include <curl/curl.h>

#include "base/err.h"

/* The loaded library may be newer than the headers. An older library rejects these options. */
#if !CURL_AT_LEAST_VERSION(7, 77, 0)
#define CURLOPT_CAINFO_BLOB ((CURLoption)40309)
#endif
#if !CURL_AT_LEAST_VERSION(7, 87, 0)
#define CURLOPT_CA_CACHE_TIMEOUT ((CURLoption)321)
#define CURLOPT_QUICK_EXIT       ((CURLoption)322)
#endif
#if !CURL_AT_LEAST_VERSION(8, 20, 0)
#define CURLMOPT_RESOLVE_THREADS_MAX ((CURLMoption)20)
#define CURLMOPT_QUICK_EXIT          ((CURLMoption)21)
#endif

#define LIBCURL_FUNCTIONS(X) \
    X(easy_cleanup)          \
    X(easy_getinfo)          \
    X(easy_init)             \
    X(easy_setopt)           \
    X(easy_strerror)         \
    X(global_init)           \
    X(multi_add_handle)      \
    X(multi_assign)          \
    X(multi_cleanup)         \
    X(multi_info_read)       \
    X(multi_init)            \
    X(multi_remove_handle)   \
    X(multi_setopt)          \
    X(multi_socket_action)   \
    X(share_cleanup)         \
    X(share_init)            \
    X(share_setopt)          \
    X(slist_append)          \
    X(slist_free_all)

/* The libcurl functions, without the curl_ prefix. */
struct libcurl {
    /* NOLINTNEXTLINE(bugprone-macro-parentheses): the argument is a member name. */
#define X(name) __typeof__(&curl_##name) name;
    LIBCURL_FUNCTIONS(X)
#undef X
};

/* Valid after libcurl_load() has succeeded. The library is never unloaded. */
extern struct libcurl libcurl;

/* Loads and initializes the library unless it is already loaded. Thread-safe. A failed attempt can
 * be repeated. Errors: IO if the library is missing or too old. */
enum err libcurl_load(struct errmsg *errmsg);

#endif
