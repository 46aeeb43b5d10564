#include "daemon/routes.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "daemon/mailbox.h"
#include "wire/http_answer.h"

#define TEXT "text/plain; charset=utf-8"

/* What is taken of a stream is told to its script in steps, not for each piece. */
enum { NAME_BYTES_MAX = 256, TOLD_BYTES = 8 << 10, LOOK_EVERY_US = 1000000 };

/* Pending requests that users share. A request stops counting when it becomes a stream. */
enum { USER_REQUESTS_MAX = 512 };

/* A request on its way. The script thread has it until it is done, the loop until it has taken
 * that. */
struct asked {
    struct letter letter; /* first */
    struct daemon_routes *routes;
    uint64_t number; /* the host's */

    pthread_mutex_t lock;
    bool posted;          /* the letter is on its way to the loop */
    bool given_up;        /* the loop has forgotten it */
    bool done;            /* the script thread has */
    struct slice answer;  /* then */
    struct buffer pieces; /* of an answer in pieces: each a MessagePack bin */

    /* The loop's. */
    struct http_call *call; /* NULL: it is over for who asked */
    struct daemon_guest guest;
    struct share_claim slot;
    bool streaming;
    LIST_ENTRY(asked) link; /* then, on streams */
    size_t sent_bytes;      /* of a stream, and not yet told */
};

struct daemon_routes {
    struct script_host *host;
    struct mailbox *answers; /* of the host */
    struct daemon_access *access;
    LIST_HEAD(, asked) streams;
    struct share_pool slots;  /* pending requests per user */
    struct loop_timer *timer; /* while there are streams */
};

static void free_asked(struct asked *a)
{
    pthread_mutex_destroy(&a->lock);
    buffer_close(&a->pieces);
    slice_close(&a->answer);
    free(a);
}

/* ---- on the host's thread; when the host is freed, on the loop's, after daemon_routes_free() - */

/* Unlock, and have the loop look at it. */
static void post(struct asked *a)
{
    bool is_new = !a->posted;
    a->posted = true;
    pthread_mutex_unlock(&a->lock);
    if (is_new) {
        bool put = mailbox_put(&a->letter);
        ASSERT(put);
    }
}

static void on_piece(void *ctx, struct bytes piece)
{
    struct asked *a = ctx;
    pthread_mutex_lock(&a->lock);
    if (a->given_up) {
        pthread_mutex_unlock(&a->lock);
        return;
    }
    write_bin(&a->pieces, piece);
    post(a);
}

static void on_done(void *ctx, struct bytes answer)
{
    struct asked *a = ctx;
    pthread_mutex_lock(&a->lock);
    if (a->given_up) {
        pthread_mutex_unlock(&a->lock);
        free_asked(a);
        return;
    }
    a->answer = slice_copy(answer);
    a->done = true;
    post(a);
}

/* ---- on the loop ----------------------------------------------------------------------------- */

/* How the connection is used, and how long a body is, is not the script's to say. */
static bool is_ours(const char *name)
{
    return strcasecmp(name, "connection") == 0 || strcasecmp(name, "content-length") == 0 ||
           strcasecmp(name, "transfer-encoding") == 0;
}

static void set_headers(struct http_call *call, const struct http_answer *answer,
                        struct buffer *type)
{
    struct reader r;
    uint32_t count = http_answer_fields(answer, &r);
    for (uint32_t i = 0; i < count; i++) {
        char name[NAME_BYTES_MAX];
        struct buffer value = {0};
        read_text(&r, name, sizeof name);
        buffer_add_bytes(&value, read_str_or_bin(&r, UINT32_MAX));
        if (r.err == ERR_OK && strcasecmp(name, "content-type") == 0) {
            buffer_clear(type);
            buffer_add_bytes(type, buffer_bytes(&value));
        } else if (r.err == ERR_OK && !is_ours(name)) {
            http_add_header(call, name, buffer_text(&value));
        }
        buffer_close(&value);
    }
}

static void reply(struct asked *a)
{
    struct http_answer answer;
    struct buffer type = {0};
    if (read_http_answer(slice_bytes(a->answer), &answer) != ERR_OK) {
        http_fail(a->call, 500, ERR_IO, "the script's answer cannot be sent");
        return;
    }
    buffer_add_format(&type, TEXT);
    set_headers(a->call, &answer, &type);
    http_reply(a->call, answer.status, buffer_text(&type), answer.body);
    buffer_close(&type);
}

/* ---- streams --------------------------------------------------------------------------------- */

static void on_sent(void *ctx)
{
    struct asked *a = ctx;
    if (a->sent_bytes >= TOLD_BYTES) {
        script_host_http_taken(a->routes->host, a->number, a->sent_bytes);
        a->sent_bytes = 0;
    }
}

static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)call;
    struct asked *a = ctx;
    script_host_http_left(a->routes->host, a->number);
}

static void forget_stream(struct asked *a)
{
    LIST_REMOVE(a, link);
    a->streaming = false;
}

/* What is missing must not look like its end. */
static void drop(struct asked *a)
{
    if (a->streaming) {
        forget_stream(a);
    }
    http_break(a->call);
    a->call = NULL;
}

static void begin_stream(struct asked *a, struct bytes beginning)
{
    struct http_answer answer;
    struct buffer type = {0};
    enum err e = read_http_answer(beginning, &answer);
    ASSERT(e == ERR_OK);
    if (!http_may_stream(a->call)) {
        http_fail(a->call, 503, ERR_BUSY, "too many answers of this node have no end");
        a->call = NULL;
        script_host_http_left(a->routes->host, a->number);
        return;
    }
    a->streaming = true;
    if (LIST_EMPTY(&a->routes->streams)) {
        loop_timer_set(a->routes->timer, LOOK_EVERY_US);
    }
    LIST_INSERT_HEAD(&a->routes->streams, a, link);
    buffer_add_format(&type, TEXT);
    set_headers(a->call, &answer, &type);
    bool is_open = http_is_open(a->call);
    http_stream(a->call, answer.status, buffer_text(&type), on_disconnect, a);
    http_stream_follow(a->call, on_sent);
    if (!is_open) {
        on_disconnect(a, a->call);
    }
    buffer_close(&type);
}

/* Its user may not be the same any more. What a script sends now it may know from a change that
 * was made since. */
static void end_if_changed(struct asked *a)
{
    if (!daemon_access_is_same(a->routes->access, a->call, &a->guest)) {
        drop(a);
        script_host_http_left(a->routes->host, a->number);
    }
}

static void send_pieces(struct asked *a, struct bytes pieces)
{
    struct reader r = reader_of(pieces);
    if (pieces.size > 0 && a->call != NULL) {
        end_if_changed(a);
    }
    while (reader_left(&r) > 0 && a->call != NULL) {
        struct bytes piece = read_bin(&r, UINT32_MAX);
        if (!a->streaming) {
            begin_stream(a, piece);
        } else if (http_stream_write(a->call, piece)) {
            a->sent_bytes += piece.size;
        }
    }
}

/* Those that are silent, too. */
static void end_those_changed(void *ctx)
{
    struct daemon_routes *d = ctx;
    struct asked *a, *next;
    for (a = LIST_FIRST(&d->streams); a != NULL; a = next) {
        next = LIST_NEXT(a, link);
        end_if_changed(a);
    }
    if (!LIST_EMPTY(&d->streams)) {
        loop_timer_set(d->timer, LOOK_EVERY_US);
    }
}

static void end_stream(struct asked *a)
{
    if (a->answer.size == 0) {
        forget_stream(a);
        http_stream_end(a->call);
    } else {
        drop(a);
    }
}

/* ---- both ------------------------------------------------------------------------------------ */

static void take(void *ctx, struct letter *letter_take)
{
    struct daemon_routes *d = ctx;
    struct asked *a = (struct asked *)letter_take;
    share_release(&a->slot);
    pthread_mutex_lock(&a->lock);
    bool done = a->done;
    struct buffer pieces = a->pieces;
    a->pieces = (struct buffer){0};
    if (!done) {
        mailbox_expect(d->answers, &a->letter);
        a->posted = false;
    }
    pthread_mutex_unlock(&a->lock);
    send_pieces(a, buffer_bytes(&pieces));
    buffer_close(&pieces);
    if (!done) {
        return;
    }
    if (a->streaming) {
        end_stream(a);
    } else if (a->call != NULL) {
        reply(a);
    }
    free_asked(a);
}

static void give_up(void *ctx, struct letter *letter)
{
    (void)ctx;
    struct asked *a = (struct asked *)letter;
    share_release(&a->slot);
    if (a->streaming) {
        drop(a);
    } else if (a->call != NULL) {
        http_fail(a->call, 503, ERR_SHUTDOWN, NULL);
    }
    pthread_mutex_lock(&a->lock);
    a->given_up = true;
    pthread_mutex_unlock(&a->lock);
}

struct daemon_routes *daemon_routes_new(struct loop *loop, struct script_host *host,
                                        struct daemon_access *access)
{
    struct daemon_routes *d = NEW(struct daemon_routes);
    d->host = host;
    d->access = access;
    d->slots.capacity = USER_REQUESTS_MAX;
    d->timer = loop_timer_new(loop, end_those_changed, d);
    LIST_INIT(&d->streams);
    d->answers =
        mailbox_new(loop, &(struct mailbox_callbacks){.ctx = d, .take = take, .give_up = give_up});
    return d;
}

void daemon_routes_free(struct daemon_routes *d)
{
    if (d != NULL) {
        mailbox_free(d->answers);
        loop_timer_free(d->timer);
        free(d);
    }
}

void daemon_routes_ask(struct daemon_routes *d, struct http_call *call,
                       const struct http_request *request, const struct user *user, bool has_tls)
{
    struct share_claim slot = {0};
    if (!share_acquire(&d->slots, http_user(call), 1, &slot)) {
        http_fail(call, 503, ERR_BUSY, SHARE_EXCEEDED("pending requests to scripts"));
        return;
    }
    char remote[ADDRESS_TEXT_MAX];
    struct buffer fields = {0};
    http_write_headers(call, &fields);
    struct asked *a = NEW(struct asked);
    a->routes = d;
    a->call = call;
    a->slot = slot;
    a->guest = daemon_access_guest(d->access, user);
    pthread_mutex_init(&a->lock, NULL);
    mailbox_expect(d->answers, &a->letter);
    a->number = script_host_http(d->host, &(struct script_http_request){
                                              .method = http_method_name(request->method),
                                              .path = request->path,
                                              .query = request->query,
                                              .remote = http_remote(call, remote),
                                              .fields = buffer_bytes(&fields),
                                              .body = request->body,
                                              .user = user,
                                              .has_tls = has_tls,
                                              .piece = on_piece,
                                              .done = on_done,
                                              .ctx = a,
                                          });
    buffer_close(&fields);
    if (a->number == 0) {
        mailbox_forget(&a->letter);
        share_release(&a->slot);
        free_asked(a);
        http_fail(call, 503, ERR_BUSY, "the scripts of this node have too many requests to answer");
    }
}
