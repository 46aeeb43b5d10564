#include "daemon/invitation.h"

#include "net/rpc/login.h"
#include "wire/reader.h"
#include "wire/writer.h"

_Static_assert((int)LOGIN_KEY_BYTES == (int)TLS_HASH_BYTES,
               "IDs must have the same format as key hashes");

static enum err id_of_token(struct bytes token, char id[TLS_HASH_TEXT_MAX], struct errmsg *errmsg)
{
    uint8_t key[LOGIN_KEY_BYTES];
    enum err e = login_public_key(token_secret(token), key, errmsg);
    if (e == ERR_OK) {
        tls_hash_text(key, id);
    }
    return e;
}

enum err invitation_hash(struct bytes token, uint8_t out[TOKEN_HASH_BYTES], struct errmsg *errmsg)
{
    char id[TLS_HASH_TEXT_MAX];
    enum err e = id_of_token(token, id, errmsg);
    if (e == ERR_OK) {
        token_hash(bytes_of_string(id), out);
    }
    return e;
}

/* Computes the invitation ID from an encoded credential, which is either the token as a string or a
 * proof for the call's TLS session. */
static enum err id_of_credential(struct rpc_call *call, struct bytes encoded,
                                 char id[TLS_HASH_TEXT_MAX], struct errmsg *errmsg)
{
    struct login_proof proof;
    struct reader r = reader_of(encoded);
    struct bytes token = read_str_or_bin(&r, SIZE_MAX);
    const bool is_token = reader_end(&r) == ERR_OK;
    if (is_token) {
        return id_of_token(token, id, errmsg);
    }
    if (!login_read_proof(encoded, &proof) || !rpc_call_verify_login(call, &proof)) {
        return err_format(errmsg, ERR_DENIED,
                          "cannot join: expected a token or a valid signature of this TLS session");
    }
    tls_hash_text(proof.key, id);
    return ERR_OK;
}

enum err invitation_authenticate(struct rpc_call *call, struct bytes params, struct buffer *out,
                                 struct errmsg *errmsg)
{
    char id[TLS_HASH_TEXT_MAX];
    struct reader r = reader_of(params);
    uint32_t count = read_array(&r);
    enum err e = id_of_credential(call, read_raw(&r), id, errmsg);
    if (e == ERR_OK) {
        write_array(out, count);
        write_text(out, id);
        for (uint32_t i = 1; i < count; i++) {
            buffer_add_bytes(out, read_raw(&r));
        }
    }
    return e;
}
