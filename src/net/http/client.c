#include "net/http/client.h"

#include <ctype.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/queue.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/http/libcurl.h"
#include "net/http/pool.h"
#include "net/resolver.h"
#include "net/socket.h"
#include "os/blocked_calls.h"
#include "wire/http_reply.h"

enum {
    HEADER_BYTES_MAX = 64 << 10,
    CA_CACHE_SECONDS = 270, /* How long libcurl may keep the parsed system trust store. */
    /* Limit on the abandoned exchanges of one owner; see check_abandoned_limit(). */
    ABANDONED_MAX = 64,
};
/* Since libcurl 8.20, all DNS lookups share a pool of threads, which start on demand. A name takes
 * two of them. The pool must be far larger than what the hung lookups of one owner can occupy. */
enum { LOOKUP_THREADS_MAX = 4096 };

enum lookup { LOOKUP_NOT_STARTED, LOOKUP_RUNNING, LOOKUP_FINISHED };

struct http_exchange {
    struct http_client *client;
    uint64_t owner;         /* See struct http_spec. */
    char *endpoint;         /* Host and port, or socket path, for error messages. */
    CURL *easy;             /* NULL if the transfer could not start. */
    struct http_pool *pool; /* NULL if the request has a dedicated connection. */
    struct curl_slist *headers, *connect_to;
    struct loop_timer *timer; /* Fires at the timeout, or at once if the transfer cannot start. */
    enum lookup lookup;       /* The DNS lookup that precedes the connection. */
    bool is_abandoned;        /* Canceled or timed out, but kept until that lookup ends. */
    struct watched_call watched_lookup;
    struct resolver *resolver; /* Connects to a Unix socket, which counts as the lookup. */
    int unix_fd;               /* That connection until libcurl takes it, or -1. */

    size_t header_bytes;
    struct buffer header_lines; /* Latest response headers, unfolded and separated by LF. */
    bool headers_ended;
    struct buffer body;
    size_t body_bytes_max;
    bool is_probe; /* See struct http_spec. */
    enum err err;  /* ERR_TIMEOUT until the transfer completes. */
    struct errmsg errmsg;
    char curl_error[CURL_ERROR_SIZE];

    http_client_done *done;
    void *ctx;
    LIST_ENTRY(http_exchange) link;
};

struct http_client {
    struct loop *loop;
    char *agent;
    struct buffer connect_to; /* Rule for CURLOPT_CONNECT_TO, or empty. */
    struct http_proxy_settings proxies;
    struct blocked_calls *blocked_calls;
    CURLM *multi;             /* NULL before the first request. */
    struct loop_timer *timer; /* Drives libcurl's internal timeouts. */
    struct http_pools pools;
    int full_listener; /* See take_unix_socket(). -1 until it is needed. */
    LIST_HEAD(, http_exchange) exchanges;
};

/* ---- Responses ------------------------------------------------------------------------------- */

static struct bytes trim(const char *start, const char *end)
{
    while (start < end && isspace((unsigned char)*start)) {
        start++;
    }
    while (start < end && isspace((unsigned char)end[-1])) {
        end--;
    }
    return bytes_of(start, (size_t)(end - start));
}

/* Receives one line. A status line starts over, which discards the headers of proxies and interim
 * responses. Trailers are ignored. Returns 0 to abort the transfer. */
/* NOLINTNEXTLINE(readability-non-const-parameter): libcurl defines the signature. */
static size_t on_header(char *data, size_t size, size_t count, void *ctx)
{
    struct http_exchange *exchange = ctx;
    size_t length = size * count;
    exchange->header_bytes += length;
    if (exchange->header_bytes > HEADER_BYTES_MAX || length == 0) {
        return 0;
    }
    bool is_status_line =
        exchange->body.size == 0 && length >= 5 && strncasecmp(data, "HTTP/", 5) == 0;
    if (is_status_line) {
        buffer_clear(&exchange->header_lines);
        exchange->headers_ended = false;
    } else if (data[0] == '\r' || data[0] == '\n') {
        exchange->headers_ended = true;
    } else if (!exchange->headers_ended) {
        bool is_continuation = data[0] == ' ' || data[0] == '\t';
        buffer_add(&exchange->header_lines, is_continuation ? " " : "\n", 1);
        buffer_add_bytes(&exchange->header_lines, trim(data, data + length));
    }
    return length;
}

/* Returns 0 at the size limit, which aborts the transfer with CURLE_WRITE_ERROR. */
static size_t on_body(char *data, size_t size, size_t count, void *ctx)
{
    struct http_exchange *exchange = ctx;
    if (size * count > exchange->body_bytes_max - exchange->body.size) {
        return 0;
    }
    buffer_add(&exchange->body, data, size * count);
    return size * count;
}

/* Writes the lines that on_header() has collected as an array [name, value, ...]. */
static void encode_fields(const char *lines, struct buffer *out)
{
    struct buffer pairs = {0};
    uint32_t count = 0;
    for (const char *line = lines; *line != 0;) {
        const char *end = strchrnul(line, '\n');
        const char *colon = memchr(line, ':', (size_t)(end - line));
        if (colon != NULL) {
            write_str(&pairs, trim(line, colon));
            write_str(&pairs, trim(colon + 1, colon + strcspn(colon, "\r\n")));
            count += 2;
        }
        line = *end != 0 ? end + 1 : end;
    }
    write_array(out, count);
    buffer_add_bytes(out, buffer_bytes(&pairs));
    buffer_close(&pairs);
}

static void encode_response(struct http_exchange *exchange, struct buffer *out)
{
    struct buffer fields = {0};
    encode_fields(buffer_text(&exchange->header_lines), &fields);
    long status = 0;
    libcurl.easy_getinfo(exchange->easy, CURLINFO_RESPONSE_CODE, &status);
    write_http_reply(out, &(struct http_reply){.status = (int)status,
                                               .fields = buffer_bytes(&fields),
                                               .body = buffer_bytes(&exchange->body)});
    buffer_close(&fields);
}

/* Converts the result of a transfer and sets exchange->errmsg, except for a timeout, which
 * finish_exchange() describes. */
static enum err translate_result(struct http_exchange *exchange, CURLcode code)
{
    const char *detail =
        exchange->curl_error[0] != 0 ? exchange->curl_error : libcurl.easy_strerror(code);
    if (exchange->header_bytes > HEADER_BYTES_MAX) {
        return err_format(&exchange->errmsg, ERR_TOO_LARGE,
                          "response headers from %s exceed %d bytes", exchange->endpoint,
                          HEADER_BYTES_MAX);
    }
    if (code == CURLE_WRITE_ERROR && exchange->is_probe && exchange->headers_ended) {
        return ERR_OK; /* on_body() has ended the transfer. */
    }
    switch (code) {
    case CURLE_OK:
        return ERR_OK;
    case CURLE_OPERATION_TIMEDOUT:
        return ERR_TIMEOUT;
    case CURLE_WRITE_ERROR:
    case CURLE_FILESIZE_EXCEEDED:
        return err_format(&exchange->errmsg, ERR_TOO_LARGE, "response from %s exceeds %zu bytes",
                          exchange->endpoint, exchange->body_bytes_max);
    case CURLE_UNSUPPORTED_PROTOCOL:
    case CURLE_WEIRD_SERVER_REPLY:
        return err_format(&exchange->errmsg, ERR_IO, "response from %s is not HTTP: %s",
                          exchange->endpoint, detail);
    case CURLE_GOT_NOTHING:
    case CURLE_PARTIAL_FILE:
    case CURLE_RECV_ERROR:
    case CURLE_SEND_ERROR:
        return err_format(&exchange->errmsg, ERR_UNREACHABLE, "connection to %s was lost: %s",
                          exchange->endpoint, detail);
    case CURLE_PEER_FAILED_VERIFICATION:
        return err_format(&exchange->errmsg, ERR_UNREACHABLE,
                          "cannot verify the certificate of %s: %s", exchange->endpoint, detail);
    case CURLE_SSL_CERTPROBLEM:
    case CURLE_SSL_CACERT_BADFILE:
    case CURLE_BAD_FUNCTION_ARGUMENT: /* In recent releases, the result for an unusable key. */
        return err_format(&exchange->errmsg, ERR_INVALID, "cannot set up TLS for %s: %s",
                          exchange->endpoint, detail);
    default:
        /* libcurl quotes a malformed proxy URL in full, including its password. */
        if (code == CURLE_COULDNT_RESOLVE_PROXY || strstr(detail, "Unsupported proxy") != NULL) {
            detail = "invalid or unresolvable proxy; check http_proxy and https_proxy";
        }
        return err_format(&exchange->errmsg, ERR_UNREACHABLE, "cannot connect to %s: %s",
                          exchange->endpoint, detail);
    }
}

/* ---- Completion ------------------------------------------------------------------------------ */

static void free_exchange(struct http_exchange *exchange)
{
    LIST_REMOVE(exchange, link);
    blocked_calls_end(exchange->client->blocked_calls, &exchange->watched_lookup, false);
    resolver_cancel(exchange->resolver);
    if (exchange->unix_fd >= 0) {
        close(exchange->unix_fd);
    }
    if (exchange->easy != NULL) {
        libcurl.multi_remove_handle(exchange->client->multi, exchange->easy);
        libcurl.easy_cleanup(exchange->easy);
        http_pool_leave(exchange->pool);
        libcurl.slist_free_all(exchange->headers);
        libcurl.slist_free_all(exchange->connect_to);
    }
    loop_timer_free(exchange->timer);
    buffer_close(&exchange->header_lines);
    buffer_close(&exchange->body);
    free(exchange->endpoint);
    free(exchange);
}

/* Before libcurl 7.87, removing a transfer would block the loop until its lookup finishes. Such an
 * exchange only releases its request body, and fails later in open_socket(). */
static void free_or_abandon(struct http_exchange *exchange)
{
    if (exchange->lookup != LOOKUP_RUNNING) {
        free_exchange(exchange);
        return;
    }
    exchange->is_abandoned = true;
    loop_timer_stop(exchange->timer);
    libcurl.easy_setopt(exchange->easy, CURLOPT_POSTFIELDS, (const char *)NULL);
}

/* Reports the result and ends the exchange. The callback may start or cancel other requests, so
 * this function must not be called from inside libcurl. */
static void finish_exchange(void *ctx)
{
    struct http_exchange *exchange = ctx;
    if (exchange->is_abandoned) {
        free_exchange(exchange);
        return;
    }
    struct buffer response = {0};
    if (exchange->err == ERR_OK) {
        encode_response(exchange, &response);
    } else if (exchange->err == ERR_TIMEOUT) {
        exchange->err = err_format(&exchange->errmsg, ERR_TIMEOUT, "request to %s timed out",
                                   exchange->endpoint);
    }
    exchange->done(exchange->ctx, exchange->err,
                   exchange->err != ERR_OK ? exchange->errmsg.text : NULL, buffer_bytes(&response));
    buffer_close(&response);
    free_or_abandon(exchange);
}

/* ---- Event loop integration ------------------------------------------------------------------ */

/* Lets libcurl handle a ready socket or its timeouts, and finishes the exchanges that are
 * complete. */
static void run_transfers(struct http_client *c, curl_socket_t fd, int ready)
{
    int remaining;
    libcurl.multi_socket_action(c->multi, fd, ready, &remaining);
    CURLMsg *m;
    while ((m = libcurl.multi_info_read(c->multi, &remaining)) != NULL) {
        void *private_data = NULL;
        libcurl.easy_getinfo(m->easy_handle, CURLINFO_PRIVATE, &private_data);
        struct http_exchange *exchange = private_data;
        exchange->err = translate_result(exchange, m->data.result);
        exchange->lookup = LOOKUP_FINISHED;
        finish_exchange(exchange);
    }
}

static void on_socket_ready(evutil_socket_t fd, short events, void *ctx)
{
    run_transfers(ctx, fd,
                  ((events & EV_READ) != 0 ? CURL_CSELECT_IN : 0) |
                      ((events & EV_WRITE) != 0 ? CURL_CSELECT_OUT : 0));
}

static void on_multi_timer(void *ctx)
{
    run_transfers(ctx, CURL_SOCKET_TIMEOUT, 0);
}

static int watch_socket(CURL *easy, curl_socket_t fd, int wanted, void *ctx, void *old_event)
{
    (void)easy;
    struct http_client *c = ctx;
    if (old_event != NULL) {
        event_free(old_event);
    }
    if (wanted != CURL_POLL_REMOVE) {
        int events = EV_PERSIST | ((wanted & CURL_POLL_IN) != 0 ? EV_READ : 0) |
                     ((wanted & CURL_POLL_OUT) != 0 ? EV_WRITE : 0);
        struct event *event = event_new(loop_base(c->loop), fd, (short)events, on_socket_ready, c);
        ASSERT(event != NULL);
        event_add(event, NULL);
        libcurl.multi_assign(c->multi, fd, event);
    }
    return 0;
}

static int set_multi_timer(CURLM *multi, long delay_ms, void *ctx)
{
    (void)multi;
    struct http_client *c = ctx;
    if (delay_ms < 0) {
        loop_timer_stop(c->timer);
    } else {
        loop_timer_set(c->timer, (uint64_t)delay_ms * 1000);
    }
    return 0;
}

static enum err open_multi(struct http_client *c, struct errmsg *errmsg)
{
    enum err e = libcurl_load(errmsg);
    if (e != ERR_OK) {
        return e;
    }
    c->multi = libcurl.multi_init();
    if (c->multi == NULL) {
        return err_format(errmsg, ERR_IO,
                          "cannot initialize libcurl: out of memory or file descriptors");
    }
    libcurl.multi_setopt(c->multi, CURLMOPT_SOCKETFUNCTION, watch_socket);
    libcurl.multi_setopt(c->multi, CURLMOPT_SOCKETDATA, c);
    libcurl.multi_setopt(c->multi, CURLMOPT_TIMERFUNCTION, set_multi_timer);
    libcurl.multi_setopt(c->multi, CURLMOPT_TIMERDATA, c);
    libcurl.multi_setopt(c->multi, CURLMOPT_MAXCONNECTS, (long)HTTP_POOL_IDLE_MAX);
    libcurl.multi_setopt(c->multi, CURLMOPT_RESOLVE_THREADS_MAX, (long)LOOKUP_THREADS_MAX);
    libcurl.multi_setopt(c->multi, CURLMOPT_QUICK_EXIT, 1L); /* See set_connection_options(). */
    return ERR_OK;
}

/* ---- Transfer setup -------------------------------------------------------------------------- */

static void append_line(struct curl_slist **list, const char *line)
{
    *list = libcurl.slist_append(*list, line);
    ASSERT(*list != NULL);
}

/* Scripts cannot override the headers that control message framing. */
static bool is_framing_header(const char *name)
{
    return strcasecmp(name, "connection") == 0 || strcasecmp(name, "content-length") == 0 ||
           strcasecmp(name, "transfer-encoding") == 0;
}

static void set_headers(struct http_exchange *exchange, const struct http_spec *spec)
{
    struct buffer line = {0};
    for (size_t i = 0; i < spec->fields_count; i++) {
        const struct http_field *field = &spec->fields[i];
        if (!is_framing_header(field->name)) {
            buffer_clear(&line);
            /* In libcurl, "Name;" sends an empty value and "Name:" suppresses a default header. */
            buffer_add_format(&line, "%s%s%s", field->name, field->value[0] != 0 ? ": " : ";",
                              field->value);
            append_line(&exchange->headers, buffer_text(&line));
        }
    }
    buffer_close(&line);
    if (exchange->pool == NULL) {
        append_line(&exchange->headers, "Connection: close");
    }
    /* Suppress the headers that libcurl would add to a request with a body. */
    append_line(&exchange->headers, "Content-Type:");
    append_line(&exchange->headers, "Expect:");
    libcurl.easy_setopt(exchange->easy, CURLOPT_HTTPHEADER, exchange->headers);
    libcurl.easy_setopt(exchange->easy, CURLOPT_USERAGENT, exchange->client->agent);
}

static void set_method_and_body(CURL *easy, const struct http_spec *spec)
{
    if (strcmp(spec->method, "HEAD") == 0) {
        libcurl.easy_setopt(easy, CURLOPT_NOBODY, 1L);
        return;
    }
    libcurl.easy_setopt(easy, CURLOPT_CUSTOMREQUEST, spec->method);
    if (!spec->is_probe) {
        libcurl.easy_setopt(easy, CURLOPT_MAXFILESIZE_LARGE, (curl_off_t)spec->reply_bytes_max);
    }
    /* These methods send "Content-Length: 0" if the body is empty. */
    bool expects_body = strcmp(spec->method, "POST") == 0 || strcmp(spec->method, "PUT") == 0 ||
                        strcmp(spec->method, "PATCH") == 0;
    if (spec->body.size > 0 || expects_body) {
        libcurl.easy_setopt(easy, CURLOPT_POSTFIELDSIZE_LARGE, (curl_off_t)spec->body.size);
        CURLcode code = libcurl.easy_setopt(
            easy, CURLOPT_COPYPOSTFIELDS, spec->body.size > 0 ? (const char *)spec->body.data : "");
        ASSERT(code == CURLE_OK);
    }
}

static void set_destination(struct http_exchange *exchange, const struct http_spec *spec)
{
    const struct url *url = spec->url;
    const char *socket_path = spec->paths[HTTP_UNIX_SOCKET];
    struct http_client *c = exchange->client;
    char text[URL_TEXT_MAX];
    libcurl.easy_setopt(exchange->easy, CURLOPT_URL, url_text(url, text));
    libcurl.easy_setopt(exchange->easy, CURLOPT_PATH_AS_IS, 1L);
    const bool is_direct = socket_path != NULL || spec->is_probe;
    libcurl.easy_setopt(exchange->easy, CURLOPT_PROXY,
                        is_direct ? "" : http_proxy_select(&c->proxies, url));
    /* The proxy is already selected, so libcurl must not apply no_proxy from the environment. */
    libcurl.easy_setopt(exchange->easy, CURLOPT_NOPROXY, "");
    if (c->connect_to.size > 0) {
        append_line(&exchange->connect_to, buffer_text(&c->connect_to));
        libcurl.easy_setopt(exchange->easy, CURLOPT_CONNECT_TO, exchange->connect_to);
    } else if (socket_path != NULL) {
        libcurl.easy_setopt(exchange->easy, CURLOPT_UNIX_SOCKET_PATH, socket_path);
    }
}

static void begin_lookup(struct http_exchange *exchange)
{
    exchange->lookup = LOOKUP_RUNNING;
    blocked_calls_begin(exchange->client->blocked_calls, &exchange->watched_lookup);
}

static void end_lookup(struct http_exchange *exchange)
{
    exchange->lookup = LOOKUP_FINISHED;
    blocked_calls_end(exchange->client->blocked_calls, &exchange->watched_lookup, true);
}

static int on_lookup_start(void *resolver, void *reserved, void *ctx)
{
    (void)resolver, (void)reserved;
    struct http_exchange *exchange = ctx;
    /* A SOCKS proxy can cause a second lookup, which open_socket() does not follow. */
    if (exchange->lookup == LOOKUP_NOT_STARTED) {
        begin_lookup(exchange);
    }
    return 0;
}

/* Creates a socket for libcurl. This call is also the only sign that the lookup has succeeded, and
 * the first opportunity to fail a transfer that was abandoned during the lookup. */
static curl_socket_t open_socket(void *ctx, curlsocktype purpose, struct curl_sockaddr *address)
{
    (void)purpose;
    struct http_exchange *exchange = ctx;
    end_lookup(exchange);
    if (exchange->is_abandoned) {
        return CURL_SOCKET_BAD;
    }
    return socket(address->family, address->socktype | SOCK_CLOEXEC, address->protocol);
}

static void set_connection_options(CURL *easy)
{
    libcurl.easy_setopt(easy, CURLOPT_HTTP_VERSION, (long)CURL_HTTP_VERSION_1_1);
    libcurl.easy_setopt(easy, CURLOPT_DNS_CACHE_TIMEOUT, 0L);
    libcurl.easy_setopt(easy, CURLOPT_NOSIGNAL, 1L);
    /* Without this option, freeing the client blocks until its DNS lookups finish. */
    libcurl.easy_setopt(easy, CURLOPT_QUICK_EXIT, 1L);
    libcurl.easy_setopt(easy, CURLOPT_SSLVERSION, (long)CURL_SSLVERSION_TLSv1_2);
    /* A resumed session would skip the certificate files, whose contents may have changed. */
    libcurl.easy_setopt(easy, CURLOPT_SSL_SESSIONID_CACHE, 0L);
    libcurl.easy_setopt(easy, CURLOPT_CA_CACHE_TIMEOUT, (long)CA_CACHE_SECONDS);
    const char *ca_file = getenv("SSL_CERT_FILE");
    if (ca_file != NULL) {
        libcurl.easy_setopt(easy, CURLOPT_CAINFO, ca_file);
    }
    /* libcurl caches the parsed bundle only if there is no CA directory. Without SSL_CERT_DIR, this
     * call clears the default directory. */
    libcurl.easy_setopt(easy, CURLOPT_CAPATH, getenv("SSL_CERT_DIR"));
}

static void set_pem(CURL *easy, CURLoption option, struct bytes pem)
{
    struct curl_blob blob = {(void *)(uintptr_t)pem.data, pem.size, CURL_BLOB_COPY};
    libcurl.easy_setopt(easy, option, pem.size > 0 ? &blob : NULL);
}

/* The contents take precedence over the paths, so libcurl opens no file on the event loop. A
 * library that does not support the contents uses the path, and never the system's authorities. */
static void set_tls_files(CURL *easy, const struct http_spec *spec)
{
    if (spec->paths[HTTP_CA_FILE] != NULL) {
        libcurl.easy_setopt(easy, CURLOPT_CAINFO, spec->paths[HTTP_CA_FILE]);
        set_pem(easy, CURLOPT_CAINFO_BLOB, spec->pems[HTTP_CA_FILE]);
        libcurl.easy_setopt(easy, CURLOPT_CAPATH, (const char *)NULL);
        libcurl.easy_setopt(easy, CURLOPT_CA_CACHE_TIMEOUT, 0L); /* The file may be replaced. */
    }
    if (spec->paths[HTTP_CERT_FILE] != NULL) {
        libcurl.easy_setopt(easy, CURLOPT_SSLCERT, spec->paths[HTTP_CERT_FILE]);
        set_pem(easy, CURLOPT_SSLCERT_BLOB, spec->pems[HTTP_CERT_FILE]);
        libcurl.easy_setopt(easy, CURLOPT_SSLKEY, spec->paths[HTTP_KEY_FILE]);
        set_pem(easy, CURLOPT_SSLKEY_BLOB, spec->pems[HTTP_KEY_FILE]);
        /* Without a password, OpenSSL would prompt for one if the key is encrypted. */
        libcurl.easy_setopt(easy, CURLOPT_KEYPASSWD, "");
    }
}

static void prepare_transfer(struct http_exchange *exchange, const struct http_spec *spec)
{
    exchange->easy = libcurl.easy_init();
    ASSERT(exchange->easy != NULL);
    libcurl.easy_setopt(exchange->easy, CURLOPT_PRIVATE, exchange);
    libcurl.easy_setopt(exchange->easy, CURLOPT_ERRORBUFFER, exchange->curl_error);
    libcurl.easy_setopt(exchange->easy, CURLOPT_HEADERFUNCTION, on_header);
    libcurl.easy_setopt(exchange->easy, CURLOPT_HEADERDATA, exchange);
    libcurl.easy_setopt(exchange->easy, CURLOPT_WRITEFUNCTION, on_body);
    libcurl.easy_setopt(exchange->easy, CURLOPT_WRITEDATA, exchange);
    libcurl.easy_setopt(exchange->easy, CURLOPT_RESOLVER_START_FUNCTION, on_lookup_start);
    libcurl.easy_setopt(exchange->easy, CURLOPT_RESOLVER_START_DATA, exchange);
    libcurl.easy_setopt(exchange->easy, CURLOPT_OPENSOCKETFUNCTION, open_socket);
    libcurl.easy_setopt(exchange->easy, CURLOPT_OPENSOCKETDATA, exchange);
    exchange->pool = http_pool_join(&exchange->client->pools, spec, exchange->easy);
    set_connection_options(exchange->easy);
    set_tls_files(exchange->easy, spec);
    set_destination(exchange, spec);
    set_headers(exchange, spec);
    set_method_and_body(exchange->easy, spec);
}

static void start_transfer(struct http_exchange *exchange)
{
    CURLMcode code = libcurl.multi_add_handle(exchange->client->multi, exchange->easy);
    ASSERT(code == CURLM_OK);
}

/* ---- Unix sockets ---------------------------------------------------------------------------- */

/* Returns a listener with an abstract address and a full backlog for take_unix_socket(), or -1. */
static int open_full_listener(void)
{
    struct socket_address own = {.storage.ss_family = AF_UNIX, .size = sizeof own.storage};
    struct sockaddr *name = (struct sockaddr *)&own.storage;
    const int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return -1;
    }
    /* Binding to the address family alone selects an unused abstract address; see unix(7). With a
     * backlog of 0, a single connection fills the listener. */
    const bool is_listening = bind(fd, name, sizeof(sa_family_t)) == 0 && listen(fd, 0) == 0 &&
                              getsockname(fd, name, &own.size) == 0;
    const int filler = is_listening ? socket_connect(&own) : -1;
    if (filler < 0) {
        close(fd);
        return -1;
    }
    close(filler); /* Its connection stays in the backlog. */
    return fd;
}

/* Gives libcurl the socket that connect_to_path() has connected.
 *
 * libcurl 7.88 calls connect() in spite of CURL_SOCKOPT_ALREADY_CONNECTED. With the address of a
 * full listener, that call touches no file system, changes nothing, and fails with EAGAIN. libcurl
 * then waits until the socket is writable, and continues. */
static curl_socket_t take_unix_socket(void *ctx, curlsocktype purpose,
                                      struct curl_sockaddr *address)
{
    (void)purpose;
    struct http_exchange *exchange = ctx;
    struct http_client *c = exchange->client;
    if (c->full_listener < 0) {
        c->full_listener = open_full_listener();
    }
    address->addrlen = sizeof address->addr;
    /* NOLINTNEXTLINE(clang-analyzer-unix.StdCLibraryFunctions): the call fails for -1 */
    if (getsockname(c->full_listener, &address->addr, &address->addrlen) != 0) {
        return CURL_SOCKET_BAD;
    }
    const int fd = exchange->unix_fd;
    exchange->unix_fd = -1;
    return fd;
}

static int skip_connect(void *ctx, curl_socket_t fd, curlsocktype purpose)
{
    (void)ctx, (void)fd, (void)purpose;
    return CURL_SOCKOPT_ALREADY_CONNECTED;
}

static void on_path_connected(void *ctx, int fd_take, int errnum)
{
    struct http_exchange *exchange = ctx;
    exchange->resolver = NULL;
    exchange->unix_fd = fd_take;
    end_lookup(exchange);
    if (exchange->is_abandoned) {
        free_exchange(exchange);
    } else if (fd_take < 0) {
        exchange->err = err_format(&exchange->errmsg, ERR_UNREACHABLE, "cannot connect to %s: %s",
                                   exchange->endpoint, strerror(errnum));
        finish_exchange(exchange);
    } else {
        libcurl.easy_setopt(exchange->easy, CURLOPT_OPENSOCKETFUNCTION, take_unix_socket);
        libcurl.easy_setopt(exchange->easy, CURLOPT_SOCKOPTFUNCTION, skip_connect);
        start_transfer(exchange);
    }
}

/* Connects to a Unix socket on another thread, and then starts the transfer. libcurl itself would
 * connect on the event loop, where a hung mount would block all requests. */
static void connect_to_path(struct http_exchange *exchange, const struct address *path)
{
    begin_lookup(exchange);
    exchange->resolver =
        resolver_connect(exchange->client->loop, path, false, on_path_connected, exchange);
}

/* ---- Requests -------------------------------------------------------------------------------- */

/* A lookup cannot be interrupted, and keeps a thread and several descriptors after its request has
 * completed. Without a limit, retries during a DNS outage would use up the node's descriptors. */
static enum err check_abandoned_limit(struct http_exchange *exchange)
{
    uint32_t count = 0;
    const struct http_exchange *other;
    LIST_FOREACH (other, &exchange->client->exchanges, link) {
        if (other->is_abandoned && other->owner == exchange->owner) {
            count++;
        }
    }
    if (count >= ABANDONED_MAX) {
        return err_format(
            &exchange->errmsg, ERR_BUSY,
            "cannot connect to %s: %u earlier requests still wait for DNS or a Unix socket",
            exchange->endpoint, count);
    }
    return ERR_OK;
}

/* Starts the transfer or the connection to its Unix socket. Sets exchange->errmsg on failure. */
static enum err start_exchange(struct http_exchange *exchange, const struct http_spec *spec)
{
    struct http_client *c = exchange->client;
    enum err e = c->multi != NULL ? ERR_OK : open_multi(c, &exchange->errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_abandoned_limit(exchange);
    if (e != ERR_OK) {
        return e;
    }
    struct address path;
    const char *socket_path = spec->paths[HTTP_UNIX_SOCKET];
    /* In tests, connect_to replaces every destination, including a socket path. */
    const bool uses_path = socket_path != NULL && c->connect_to.size == 0;
    if (uses_path && address_from_path(socket_path, &path, &exchange->errmsg) != ERR_OK) {
        return ERR_UNREACHABLE;
    }
    loop_timer_set(exchange->timer, spec->timeout_us);
    prepare_transfer(exchange, spec);
    if (uses_path) {
        connect_to_path(exchange, &path);
    } else {
        start_transfer(exchange);
    }
    return ERR_OK;
}

struct http_exchange *http_client_send(struct http_client *c, const struct http_spec *spec,
                                       http_client_done *done, void *ctx)
{
    char host[URL_TEXT_MAX];
    struct http_exchange *exchange = NEW(struct http_exchange);
    exchange->client = c;
    exchange->owner = spec->owner;
    exchange->unix_fd = -1;
    exchange->watched_lookup.label = spec->lookup_label;
    const char *socket_path = spec->paths[HTTP_UNIX_SOCKET];
    exchange->endpoint =
        alloc_string(socket_path != NULL ? socket_path : url_host_text(spec->url, host));
    exchange->body_bytes_max = spec->reply_bytes_max;
    exchange->is_probe = spec->is_probe;
    exchange->err = ERR_TIMEOUT;
    exchange->done = done;
    exchange->ctx = ctx;
    exchange->timer = loop_timer_new(c->loop, finish_exchange, exchange);
    LIST_INSERT_HEAD(&c->exchanges, exchange, link);
    enum err e = start_exchange(exchange, spec);
    if (e != ERR_OK) { /* The timer reports it, because the callback must not run in this call. */
        exchange->err = e;
        loop_timer_set(exchange->timer, 0);
    }
    return exchange;
}

void http_client_flush(struct http_client *c)
{
    if (c->multi != NULL) {
        run_transfers(c, CURL_SOCKET_TIMEOUT, 0);
    }
}

void http_client_cancel(struct http_exchange *exchange)
{
    free_or_abandon(exchange);
}

/* ---- Lifecycle ------------------------------------------------------------------------------- */

struct http_client *http_client_new(const struct http_client_options *options)
{
    struct http_client *c = NEW(struct http_client);
    c->loop = options->loop;
    c->full_listener = -1;
    c->agent = alloc_string(options->agent);
    c->proxies = options->proxies;
    c->blocked_calls = options->blocked_calls;
    c->timer = loop_timer_new(c->loop, on_multi_timer, c);
    if (options->connect_to != NULL) {
        char text[ADDRESS_TEXT_MAX];
        /* The rule is HOST:PORT:TO_HOST:TO_PORT, where an empty host and port match every URL. */
        buffer_add_format(&c->connect_to, "::%s", address_text(options->connect_to, text));
    }
    http_pools_init(&c->pools, c->loop);
    LIST_INIT(&c->exchanges);
    return c;
}

void http_client_free(struct http_client *c)
{
    if (c == NULL) {
        return;
    }
    for (struct http_exchange *exchange = LIST_FIRST(&c->exchanges), *next; exchange != NULL;
         exchange = next) {
        next = LIST_NEXT(exchange, link);
        free_exchange(exchange);
    }
    http_pools_close(&c->pools);
    if (c->multi != NULL) {
        libcurl.multi_cleanup(c->multi);
    }
    if (c->full_listener >= 0) {
        close(c->full_listener);
    }
    loop_timer_free(c->timer);
    buffer_close(&c->connect_to);
    free(c->agent);
    free(c);
}
