/* Query parameters of a request; see server.h. */
#include <stdio.h>
#include <string.h>

#include <event2/http.h>
#include <event2/keyvalq_struct.h>
#include <sys/queue.h>

#include "base/match.h"
#include "net/http/server.h"

bool http_query(const struct http_request *request, const char *key, char *out, size_t capacity)
{
    struct evkeyvalq pairs = {0};
    if (evhttp_parse_query_str(request->query, &pairs) != 0) {
        return false;
    }
    const char *value = evhttp_find_header(&pairs, key);
    bool fits = value != NULL && strlen(value) < capacity;
    if (fits) {
        memcpy(out, value, strlen(value) + 1);
    }
    evhttp_clear_headers(&pairs);
    return fits;
}

static bool is_repetition(const struct evkeyvalq *pairs, const struct evkeyval *pair)
{
    for (const struct evkeyval *earlier = TAILQ_FIRST(pairs); earlier != pair;
         earlier = TAILQ_NEXT(earlier, next)) {
        if (strcmp(earlier->key, pair->key) == 0) {
            return true;
        }
    }
    return false;
}

bool http_query_find_invalid(const struct http_request *request, const char *const *known,
                             char *name, size_t capacity)
{
    struct evkeyvalq pairs = {0};
    const struct evkeyval *pair;
    if (*request->query == 0) {
        return false;
    }
    if (evhttp_parse_query_str(request->query, &pairs) != 0) {
        snprintf(name, capacity, "%s", request->query);
        return true;
    }
    bool invalid = false;
    TAILQ_FOREACH (pair, &pairs, next) {
        if (!is_one_of(bytes_of_string(pair->key), known) || is_repetition(&pairs, pair)) {
            invalid = true;
            snprintf(name, capacity, "%s", pair->key);
            break;
        }
    }
    evhttp_clear_headers(&pairs);
    return invalid;
}
