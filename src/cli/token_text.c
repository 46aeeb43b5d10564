#include "cli/token_text.h"

#include <string.h>

#include "cli/client.h"
#include "daemon/invitation.h"
#include "os/system_entropy.h"
#include "wire/view.h"

void token_text_set_nodes(struct bytes members, struct buffer *token)
{
    struct buffer keys = {0};
    token->size = strcspn(buffer_text(token), "@#");
    char mark = '@';
    for (uint32_t i = 0; i < view_count(members); i++) {
        char client[300], key[80];
        struct bytes m = view_at(members, i);
        if (*view_text(m, "client", client, sizeof client) != 0) {
            buffer_add_format(token, "%c%s", mark, client);
            mark = ',';
        }
        if (*view_text(m, "key", key, sizeof key) != 0) {
            buffer_add_format(&keys, "%c%s", keys.size == 0 ? '#' : ',', key);
        }
    }
    buffer_add_bytes(token, buffer_bytes(&keys));
    buffer_close(&keys);
}

static int add_nodes(const struct cli *cli, struct buffer *token)
{
    struct buffer members = {0};
    int exit_code = client_request(cli, "members", bytes_of(NULL, 0), &members);
    token_text_set_nodes(buffer_bytes(&members), token);
    buffer_close(&members);
    return exit_code;
}

int token_text_make(const struct cli *cli, struct buffer *out)
{
    uint8_t random[TOKEN_RANDOM_BYTES];
    char secret[TOKEN_SECRET_MAX];
    entropy_fill(system_entropy(), random, sizeof random);
    token_make(random, secret);
    buffer_add_format(out, "%s", secret);
    return add_nodes(cli, out);
}

int token_text_make_invitation(const struct cli *cli, struct buffer *out,
                               uint8_t hash[TOKEN_HASH_BYTES])
{
    struct errmsg errmsg = {""};
    int exit_code = token_text_make(cli, out);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    enum err e = invitation_hash(buffer_bytes(out), hash, &errmsg);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
}

int token_text_refresh(const struct cli *cli, struct buffer *out)
{
    if (cli->token != NULL) {
        buffer_add(out, cli->token, strcspn(cli->token, "@"));
    }
    return add_nodes(cli, out);
}
