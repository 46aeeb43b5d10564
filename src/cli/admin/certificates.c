#include "cli/admin/certificates.h"

#include <stdio.h>

#include "auth/token.h"
#include "net/rpc/client.h"
#include "net/rpc/login.h"
#include "os/posix_fs.h"
#include "store/small_file.h"
#include "wire/membership.h"
#include "wire/view.h"

/* Appends a member's certificate to pem. It comes from the TLS handshake, which needs no token.
 * Returns ERR_NOT_FOUND if the member does not use TLS. */
static enum err fetch_certificate(const struct cli *cli, struct bytes member, struct buffer *pem,
                                  struct errmsg *errmsg)
{
    char id[MEMBER_ADDRESS_MAX + 1], endpoint[MEMBER_ADDRESS_MAX + 1], key[TLS_HASH_TEXT_MAX];
    struct address address;
    struct tls_hashes trusted = {{0}};
    struct rpc_client *client = NULL;
    if (*view_text(member, "key", key, sizeof key) == 0) {
        return err_format(errmsg, ERR_NOT_FOUND, "%s has no key because it does not use TLS",
                          view_text(member, "id", id, sizeof id));
    }
    if (*view_text(member, "client", endpoint, sizeof endpoint) == 0) {
        return err_format(errmsg, ERR_UNREACHABLE, "client address not known yet");
    }
    enum err e = address_split(endpoint, 0, &address, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = tls_hashes_add(&trusted, key, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = rpc_client_open(&address, (struct rpc_client_keys){.trusted = &trusted},
                        cli->timeout_ms * 1000, &client, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (!rpc_client_certificate(client, pem)) {
        e = err_format(errmsg, ERR_UNREACHABLE, "%s presented no certificate", endpoint);
    }
done:
    rpc_client_close(client);
    tls_hashes_close(&trusted);
    return e;
}

int certificates_fetch(const struct cli *cli, struct bytes members, struct buffer *pem)
{
    static const char hint[] = "Repeat the command when the node is running";
    int exit_code = EXIT_OK;
    for (uint32_t i = 0; i < view_count(members); i++) {
        const struct bytes member = view_at(members, i);
        const bool is_invitation = !view_is_nil(view_get(member, "invited"));
        if (is_invitation) {
            continue;
        }
        struct errmsg errmsg = {""};
        enum err e = fetch_certificate(cli, member, pem, &errmsg);
        if (e == ERR_OK) {
            continue;
        }
        char id[MEMBER_NAME_MAX + 1];
        struct cli member_cli = *cli;
        member_cli.node = view_text(member, "id", id, sizeof id);
        int code = e == ERR_NOT_FOUND ? cli_fail(cli, e, errmsg.text, NULL)
                                      : cli_fail(&member_cli, e, errmsg.text, hint);
        if (exit_code == EXIT_OK) {
            exit_code = code;
        }
    }
    return exit_code;
}

/* Leaves ca.pem unchanged if authorities is empty. */
static enum err write_files(const char *directory, const struct client_certificate_files *files,
                            struct bytes authorities, struct errmsg *errmsg)
{
    struct posix_fs *dir = NULL;
    enum err e = posix_fs_open(directory, &dir, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const struct fs_port *fs = posix_fs_port(dir);
    e = small_file_replace_plain(fs, "client.key", buffer_bytes(&files->key), errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = small_file_replace_plain(fs, "client.pem", buffer_bytes(&files->certificate), errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (authorities.size > 0) {
        e = small_file_replace_plain(fs, "ca.pem", authorities, errmsg);
    }
done:
    posix_fs_close(dir);
    return e;
}

int certificates_issue(const struct cli *cli, const struct client_certificate_request *request,
                       struct bytes members, const char *directory)
{
    struct client_certificate_files files = {0};
    struct buffer authorities = {0};
    struct errmsg errmsg = {""};
    int exit_code = certificates_fetch(cli, members, &authorities);
    if (exit_code != EXIT_OK) {
        buffer_clear(&authorities); /* A partial list must not replace a complete one. */
    }
    enum err e = login_issue_certificate(token_secret(bytes_of_string(cli->token)), request, &files,
                                         &errmsg);
    if (e == ERR_OK) {
        e = write_files(directory, &files, buffer_bytes(&authorities), &errmsg);
    }
    client_certificate_files_close(&files);
    buffer_close(&authorities);
    if (e != ERR_OK) {
        return cli_fail(cli, e, errmsg.text, NULL);
    }
    if (exit_code != EXIT_OK) {
        cli_fail(cli, ERR_UNREACHABLE, "wrote client.pem and client.key, but not ca.pem",
                 "To print the available certificates, run moonkeeper certificates");
    }
    return exit_code;
}
