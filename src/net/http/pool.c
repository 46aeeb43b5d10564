#include "net/http/pool.h"

#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "wire/writer.h"

enum { LIFETIME_US = 30000000 };

struct http_pool {
    struct http_pools *all;
    struct buffer identity; /* See write_identity(). */
    CURLSH *share;
    uint32_t requests_count;
    struct loop_timer *timer;
    bool has_expired;
    TAILQ_ENTRY(http_pool) link;
};

/* Returns the value of a header, or "". */
static const char *find_field(const struct http_spec *spec, const char *name)
{
    for (size_t i = 0; i < spec->fields_count; i++) {
        if (strcasecmp(spec->fields[i].name, name) == 0) {
            return spec->fields[i].value;
        }
    }
    return "";
}

/* Returns true if the request may share a connection. PUT and DELETE need an idempotency key: they
 * are idempotent by their specification, but not in every service. */
static bool may_reuse(const struct http_spec *spec)
{
    if (spec->paths[HTTP_UNIX_SOCKET] != NULL) {
        return false; /* The client makes that connection itself, for each request. */
    }
    const bool is_safe = strcmp(spec->method, "GET") == 0 || strcmp(spec->method, "HEAD") == 0 ||
                         find_field(spec, "idempotency-key")[0] != 0;
    return is_safe && strcasecmp(find_field(spec, "connection"), "close") != 0;
}

/* Encodes what the requests of one pool have in common. libcurl itself distinguishes the
 * destinations and the names of files, but does not notice that a file has been replaced. */
static void write_identity(const struct http_spec *spec, struct buffer *out)
{
    write_u64(out, spec->owner);
    write_text(out, find_field(spec, "authorization"));
    for (int i = HTTP_CA_FILE; i < HTTP_PATHS; i++) {
        write_u64(out, XXH3_64bits(spec->pems[i].data, spec->pems[i].size));
    }
}

static void free_pool(struct http_pool *pool)
{
    TAILQ_REMOVE(&pool->all->list, pool, link);
    pool->all->count--;
    const CURLSHcode code = libcurl.share_cleanup(pool->share);
    ASSERT(code == CURLSHE_OK);
    loop_timer_free(pool->timer);
    buffer_close(&pool->identity);
    free(pool);
}

static void on_expired(void *ctx)
{
    struct http_pool *pool = ctx;
    pool->has_expired = true;
    if (pool->requests_count == 0) {
        free_pool(pool);
    }
}

static struct http_pool *add_pool(struct http_pools *all, struct bytes identity)
{
    struct http_pool *pool = NEW(struct http_pool);
    pool->all = all;
    buffer_add_bytes(&pool->identity, identity);
    pool->share = libcurl.share_init();
    ASSERT(pool->share != NULL);
    libcurl.share_setopt(pool->share, CURLSHOPT_SHARE, CURL_LOCK_DATA_CONNECT);
    pool->timer = loop_timer_new(all->loop, on_expired, pool);
    loop_timer_set(pool->timer, LIFETIME_US);
    TAILQ_INSERT_TAIL(&all->list, pool, link);
    all->count++;
    return pool;
}

/* Returns the pool for an identity, and marks it as the most recently used. At the limit, a new
 * pool replaces the least recently used pool that has no requests. Returns NULL if there is
 * none. */
static struct http_pool *find_or_add_pool(struct http_pools *all, struct bytes identity)
{
    struct http_pool *pool, *unused = NULL;
    TAILQ_FOREACH (pool, &all->list, link) {
        if (!pool->has_expired && bytes_equal(buffer_bytes(&pool->identity), identity)) {
            TAILQ_REMOVE(&all->list, pool, link);
            TAILQ_INSERT_TAIL(&all->list, pool, link);
            return pool;
        }
        if (unused == NULL && pool->requests_count == 0) {
            unused = pool;
        }
    }
    if (all->count == HTTP_POOLS_MAX && unused != NULL) {
        free_pool(unused);
    }
    return all->count < HTTP_POOLS_MAX ? add_pool(all, identity) : NULL;
}

struct http_pool *http_pool_join(struct http_pools *all, const struct http_spec *spec, CURL *easy)
{
    struct http_pool *pool = NULL;
    if (may_reuse(spec)) {
        struct buffer identity = {0};
        write_identity(spec, &identity);
        pool = find_or_add_pool(all, buffer_bytes(&identity));
        buffer_close(&identity);
    }
    if (pool == NULL) {
        /* The transfer uses the cache of the multi handle, which this option keeps empty. */
        libcurl.easy_setopt(easy, CURLOPT_FORBID_REUSE, 1L);
        return NULL;
    }
    libcurl.easy_setopt(easy, CURLOPT_SHARE, pool->share);
    pool->requests_count++;
    return pool;
}

void http_pool_leave(struct http_pool *pool)
{
    if (pool == NULL) {
        return;
    }
    pool->requests_count--;
    if (pool->requests_count == 0 && pool->has_expired) {
        free_pool(pool);
    }
}

void http_pools_init(struct http_pools *all, struct loop *loop)
{
    *all = (struct http_pools){.loop = loop};
    TAILQ_INIT(&all->list);
}

void http_pools_close(struct http_pools *all)
{
    for (struct http_pool *pool = TAILQ_FIRST(&all->list), *next; pool != NULL; pool = next) {
        next = TAILQ_NEXT(pool, link);
        free_pool(pool);
    }
}
