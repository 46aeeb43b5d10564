#include "cli/client.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "base/min.h"
#include "cli/retry.h"
#include "cli/who.h"
#include "lua/json.h"
#include "net/address.h"
#include "net/login.h"
#include "net/rpc_client.h"
#include "net/stream.h"
#include "os/loop.h"
#include "os/system_entropy.h"
#include "rights/token.h"
#include "wire/membership.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    DEFAULT_PORT = 7117,
    CONNECT_MAX_US = 2000000,
    AGAIN_US = 50000,
    ROTATION_WAIT_US = 2000000,
    ANSWER_GRACE_US = 500000, /* the node answers when its time is over; let that arrive */
};

enum err client_address(const char *endpoint, struct address *out, struct why *why)
{
    return endpoint[0] == '/' ? address_of_path(endpoint, out, why)
                              : address_parse(endpoint, DEFAULT_PORT, out, why);
}

static enum err explain(enum err e, const struct rpc_outcome *outcome, struct why *why)
{
    struct bytes message = outcome->error.message;
    return message.size > 0 ? err_why(why, e, "%.*s", (int)message.size, (const char *)message.data)
                            : e;
}

/* Over TLS the token itself is never sent, whatever the server replies. */
static enum err write_login(struct rpc_client *client, const char *token, struct buffer *params,
                            struct why *why)
{
    const struct tls_stream *session = rpc_client_stream(client)->tls;
    struct bytes secret = token_secret(bytes_of_string(token));
    struct login_proof proof;
    if (session == NULL) {
        write_array(params, 1);
        write_str(params, secret);
        return ERR_OK;
    }
    enum err e = login_prove(session, secret, &proof, why);
    if (e == ERR_OK) {
        write_array(params, 2);
        write_bin(params, bytes_of(proof.key, sizeof proof.key));
        write_bin(params, bytes_of(proof.signature, sizeof proof.signature));
    }
    return e;
}

/* Reports a rejected login as BUSY for a short time if the token file worked earlier. After a
 * rotation, the file may be about to be replaced, or this node may not have the new token yet. */
static enum err tolerate_rotation(enum err e)
{
    static bool has_logged_in;
    static uint64_t give_up_us; /* 0: no login was rejected since the last success */
    if (e == ERR_OK) {
        has_logged_in = true;
        give_up_us = 0;
    }
    if (e != ERR_DENIED || !has_logged_in || !who_has_token_file()) {
        return e;
    }
    give_up_us = give_up_us != 0 ? give_up_us : retry_now_us() + ROTATION_WAIT_US;
    return retry_now_us() < give_up_us ? ERR_BUSY : e;
}

static enum err log_in(struct rpc_client *client, const char *token, uint64_t timeout_us,
                       struct why *why)
{
    struct buffer params = {0};
    struct rpc_outcome outcome = {0};
    enum err e = write_login(client, token, &params, why);
    if (e == ERR_OK) {
        e = rpc_client_call(client, "login", buffer_bytes(&params), timeout_us, &outcome, why);
    }
    buffer_close(&params);
    return tolerate_rotation(e != ERR_OK ? explain(e, &outcome, why) : ERR_OK);
}

enum err client_open(const struct cli *cli, const char *endpoint, uint64_t timeout_us,
                     struct rpc_client **out, struct why *why)
{
    struct address address;
    bool is_local = endpoint[0] == '/';
    enum err e = client_address(endpoint, &address, why);
    struct rpc_client_keys keys = {0};
    if (e == ERR_OK && cli != NULL && !is_local) {
        keys = who_keys(cli, &address);
    }
    e = e != ERR_OK ? e : rpc_client_open(&address, keys, timeout_us, out, why);
    if (e == ERR_OK && cli != NULL && cli->token != NULL) {
        e = log_in(*out, cli->token, timeout_us, why);
        if (e != ERR_OK) {
            rpc_client_close(*out);
            *out = NULL;
        }
    }
    return e == ERR_TIMEOUT ? ERR_UNREACHABLE : e;
}

enum err client_ask(const struct cli *cli, const char *endpoint, const char *method,
                    struct bytes params, uint64_t timeout_us, struct buffer *out, struct why *why)
{
    struct rpc_client *client = NULL;
    struct rpc_outcome outcome = {0};
    enum err e = client_open(cli, endpoint, min_u64(timeout_us, CONNECT_MAX_US), &client, why);
    if (e != ERR_OK) {
        return e;
    }
    e = rpc_client_call(client, method, params, timeout_us + ANSWER_GRACE_US, &outcome, why);
    if (e == ERR_OK) {
        buffer_add_bytes(out, outcome.result);
    } else {
        explain(e, &outcome, why);
    }
    rpc_client_close(client);
    return e;
}

/* ---- endpoints in turn ---------------------------------------------------------------------- */

static const char *advice(const struct cli *cli, enum err e, const char *method)
{
    bool changes = strcmp(method, "propose") == 0;
    switch (e) {
    case ERR_NOT_LEADER:
        return "moonkeeper status; a leader needs more than half of the nodes to be up and to "
               "reach each other";
    case ERR_TIMEOUT:
    case ERR_OUTCOME_UNKNOWN:
        if (strcmp(method, "status") == 0) {
            return "another node with --endpoints HOST:PORT. This one hangs, is overloaded or has "
                   "just died: its log may say why, and a restart helps if it lasts";
        }
        return changes ? "reading the value back before doing it again: the command may have "
                         "taken effect"
                       : "moonkeeper status, and whether that is the client address of a node";
    case ERR_UNREACHABLE:
        return cli->node != NULL
                   ? "starting it, and then this again; moonkeeper status says more"
                   : "another node with --endpoints HOST:PORT, or start one: moonkeeper dev";
    case ERR_INVALID:
        return strcmp(method, "reload") == 0
                   ? "mending it, and then this again. The node runs on as before, but does not "
                     "start again with such a file"
                   : NULL;
    case ERR_NO_SPACE:
        return "moonkeeper status, for whose disk is full: make room there, or ask another node "
               "with --endpoints HOST:PORT";
    case ERR_STUCK:
        return "moonkeeper status, for the cause; or another node with --endpoints "
               "HOST:PORT";
    case ERR_DENIED:
        return "MOONKEEPER_TOKEN or --token-file, with a token that has the right; or as root on "
               "the "
               "host of a node";
    default:
        return NULL;
    }
}

bool client_next_endpoint(const char **rest, char address[ADDRESS_TEXT_MAX])
{
    size_t size = strcspn(*rest, ",");
    snprintf(address, ADDRESS_TEXT_MAX, "%.*s", (int)size, *rest);
    *rest += size + ((*rest)[size] == ',');
    return size > 0;
}

int client_check_endpoints(const struct cli *cli)
{
    const char *rest = who_endpoints(cli);
    do {
        char address[ADDRESS_TEXT_MAX];
        struct address parsed;
        struct why why = {""};
        if (!client_next_endpoint(&rest, address)) {
            return cli_misuse(cli,
                              "--endpoints is \"%s\"; it must be HOST:PORT, or several separated "
                              "by commas",
                              cli->endpoints);
        }
        if (client_address(address, &parsed, &why) != ERR_OK) {
            return cli_misuse(cli, "--endpoints: %s", why.text);
        }
    } while (*rest != 0);
    return EXIT_OK;
}

/* Commands have an id. */
static bool may_be_repeated(const char *method)
{
    return strcmp(method, "propose") == 0 || strcmp(method, "query") == 0 ||
           strcmp(method, "status") == 0 || strcmp(method, "members") == 0;
}

/* Nothing was done yet, or there is nothing to be done: one that died before it answered is asked
 * in vain, no more. One that knows of no leader (it has just started, or is cut off), whose disk is
 * full, or that is stuck, may not be alone in that; to find out may take no longer than one answer.
 * A snapshot is asked of one node, not of any. */
static bool may_ask_next(enum err e, const char *method, uint64_t give_up_us)
{
    bool others_may_do =
        e == ERR_NOT_LEADER || e == ERR_NO_SPACE || e == ERR_BUSY || e == ERR_STUCK;
    bool is_gone = e == ERR_UNREACHABLE || e == ERR_SHUTDOWN ||
                   (e == ERR_OUTCOME_UNKNOWN && may_be_repeated(method));
    return is_gone ||
           (others_may_do && strcmp(method, "snapshot") != 0 && retry_now_us() < give_up_us);
}

/* *lost: OUTCOME_UNKNOWN if one has died before it answered, SHUTDOWN if one was about to stop. */
static enum err try_each(const struct cli *cli, const char *method, struct bytes params,
                         uint64_t give_up_us, struct buffer *out, enum err *lost, struct why *why)
{
    who_reload_token();
    const char *rest = who_endpoints(cli);
    struct why last_why = {""};
    enum err e = ERR_UNREACHABLE, last = ERR_UNREACHABLE;
    unsigned tried = 0;
    char address[ADDRESS_TEXT_MAX];
    while (may_ask_next(last, method, give_up_us) && *rest != 0 &&
           client_next_endpoint(&rest, address)) {
        last = client_ask(cli, address, method, params, cli->timeout_ms * 1000, out, &last_why);
        if (last == ERR_OUTCOME_UNKNOWN || (last == ERR_SHUTDOWN && *lost == ERR_OK)) {
            *lost = last;
        }
        if (tried++ == 0 || last != ERR_UNREACHABLE) {
            e = last;
            *why = last_why;
        }
    }
    return e;
}

/* Who is busy has done nothing, and asks for another try: it may just have started. One that died
 * before it answered is often there again at once. */
enum err client_try(const struct cli *cli, const char *method, struct bytes params,
                    struct buffer *out, struct why *why)
{
    uint64_t give_up_us = retry_now_us() + cli->timeout_ms * 1000;
    enum err lost = ERR_OK;
    enum err e = try_each(cli, method, params, give_up_us, out, &lost, why);
    if (e == ERR_DENIED && who_has_token_file()) { /* the token may have been rotated meanwhile */
        e = try_each(cli, method, params, give_up_us, out, &lost, why);
    }
    while ((e == ERR_BUSY || (lost != ERR_OK && may_be_repeated(method) && retry_passes(e))) &&
           retry_now_us() + AGAIN_US < give_up_us) {
        usleep(AGAIN_US);
        e = try_each(cli, method, params, give_up_us, out, &lost, why);
    }
    return lost != ERR_OK && retry_passes(e) ? lost : e;
}

int client_failed(const struct cli *cli, const char *method, enum err e, const struct why *why)
{
    const char *kept_out = e == ERR_UNREACHABLE ? who_advice(cli) : NULL;
    return e == ERR_OK
               ? EXIT_OK
               : cli_fail(cli, e, why->text, kept_out != NULL ? kept_out : advice(cli, e, method));
}

int client_request(const struct cli *cli, const char *method, struct bytes params,
                   struct buffer *out)
{
    struct why why = {""};
    int exit_code = client_check_endpoints(cli);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    return client_failed(cli, method, client_try(cli, method, params, out, &why), &why);
}

void client_add_keys(struct bytes status, struct tls_hashes *out)
{
    struct bytes members = view_get(status, "members");
    for (uint32_t i = 0; i < view_count(members); i++) {
        char key[TLS_HASH_TEXT_MAX];
        if (*view_text(view_at(members, i), "key", key, sizeof key) != 0) {
            (void)tls_hashes_add(out, key, NULL);
        }
    }
}

void client_trust_members(struct cli *cli, struct bytes status)
{
    static struct tls_hashes all; /* until the end */
    struct tls_hashes found = {{0}};
    if (cli->trusted == NULL && !who_is_local(cli)) {
        return;
    }
    if (cli->trusted != NULL) {
        buffer_add_bytes(&found.all, buffer_bytes(&cli->trusted->all));
    }
    client_add_keys(status, &found);
    tls_hashes_close(&all);
    all = found;
    cli->trusted = &all;
}

int client_each_member(const struct cli *cli,
                       int (*ask)(void *ctx, const struct cli *cli, const char *id), void *ctx)
{
    struct buffer status = {0};
    int exit_code = client_request(cli, "status", bytes_of(NULL, 0), &status);
    struct bytes members = view_get(buffer_bytes(&status), "members");
    char asked[64];
    view_text(buffer_bytes(&status), "id", asked, sizeof asked);
    for (uint32_t i = 0; i < view_count(members); i++) {
        char id[MEMBER_NAME_MAX + 1], address[MEMBER_ADDRESS_MAX + 1];
        struct cli of_member = *cli;
        client_trust_members(&of_member, buffer_bytes(&status));
        of_member.endpoints = view_text(view_at(members, i), "client", address, sizeof address);
        of_member.node = view_text(view_at(members, i), "id", id, sizeof id);
        if (who_is_local(cli) && strcmp(id, asked) == 0) {
            of_member.endpoints = who_endpoints(cli);
        }
        int code = address[0] != 0 ? ask(ctx, &of_member, id)
                                   : cli_fail(&of_member, ERR_UNREACHABLE,
                                              "its client address is not known yet", "starting it");
        exit_code = exit_code != EXIT_OK ? exit_code : code;
    }
    buffer_close(&status);
    return exit_code;
}

void client_make_id(char id[CLIENT_ID_BYTES])
{
    snprintf(id, CLIENT_ID_BYTES, "%016" PRIx64 "%016" PRIx64, entropy_u64(system_entropy()),
             entropy_u64(system_entropy()));
}

void client_write_command_options(const struct cli *cli, uint32_t more, const char *id,
                                  struct buffer *params)
{
    char made[CLIENT_ID_BYTES];
    client_make_id(made);
    client_write_options(cli, 1 + more, params);
    write_text_field(params, "id", id != NULL ? id : made);
}

void client_write_options(const struct cli *cli, uint32_t more, struct buffer *params)
{
    write_map(params, 1 + more);
    write_text(params, "timeout_ms");
    write_u64(params, cli->timeout_ms);
}

void client_write_options_of(const struct cli *cli, const char *method, struct buffer *params)
{
    if (strcmp(method, "propose") == 0) {
        client_write_command_options(cli, 0, NULL, params);
    } else {
        client_write_options(cli, 0, params);
    }
}

int client_print(const struct cli *cli, struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    if (cli->output != OUTPUT_JSON && (type == WIRE_STR || type == WIRE_BIN)) {
        struct bytes text = read_str_or_bin(&r, value.size);
        fwrite(text.data, 1, text.size, stdout);
        fputc('\n', stdout);
        return EXIT_OK;
    }
    if (cli->output == OUTPUT_SIMPLE && view_is_nil(value)) {
        return EXIT_OK;
    }
    struct buffer text = {0};
    static const uint8_t nil = 0xc0;
    const struct json_style style = {.indent = cli->output != OUTPUT_SIMPLE ? 2 : 0,
                                     .lenient = true};
    enum err e = json_from_msgpack(value.size > 0 ? value : bytes_of(&nil, 1), &style, &text, NULL);
    if (e == ERR_OK) {
        puts(buffer_text(&text));
    }
    buffer_close(&text);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, "the node's answer cannot be read", NULL);
}
