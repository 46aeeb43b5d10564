#include "net/rpc/login.h"

#include <string.h>

#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>

#include "net/tls/internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

/* Returns the key pair of a token, which the caller frees, and copies its public half to
 * public_key. Returns NULL on failure. */
static EVP_PKEY *derive_key(struct bytes secret, uint8_t public_key[LOGIN_KEY_BYTES])
{
    static const uint8_t label[] = "moonkeeper login key";
    uint8_t seed[LOGIN_KEY_BYTES];
    size_t size = LOGIN_KEY_BYTES;
    if (HMAC(EVP_sha256(), label, (int)sizeof label - 1, secret.data, secret.size, seed, NULL) ==
        NULL) {
        return NULL;
    }
    EVP_PKEY *key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, sizeof seed);
    explicit_bzero(seed, sizeof seed);
    if (key != NULL && EVP_PKEY_get_raw_public_key(key, public_key, &size) != 1) {
        EVP_PKEY_free(key);
        return NULL;
    }
    return key;
}

enum err login_public_key(struct bytes secret, uint8_t out[LOGIN_KEY_BYTES], struct errmsg *errmsg)
{
    EVP_PKEY *key = derive_key(secret, out);
    if (key == NULL) {
        return err_format(errmsg, ERR_IO, "cannot derive the login key: %s", tls_pop_error());
    }
    EVP_PKEY_free(key);
    return ERR_OK;
}

enum err login_issue_certificate(struct bytes secret,
                                 const struct client_certificate_request *request,
                                 struct client_certificate_files *out, struct errmsg *errmsg)
{
    uint8_t public_key[LOGIN_KEY_BYTES];
    EVP_PKEY *key = derive_key(secret, public_key);
    if (key == NULL) {
        return err_format(errmsg, ERR_IO, "cannot derive the login key: %s", tls_pop_error());
    }
    enum err e = client_certificate_issue(key, request, out, errmsg);
    EVP_PKEY_free(key);
    return e;
}

static enum err sign_session(const struct tls_stream *session, struct bytes secret,
                             struct login_proof *out, struct errmsg *errmsg)
{
    uint8_t binding[TLS_HASH_BYTES];
    size_t size = sizeof out->signature;
    EVP_PKEY *key = derive_key(secret, out->key);
    EVP_MD_CTX *context = EVP_MD_CTX_new();
    bool ok = key != NULL && context != NULL && tls_stream_binding(session, binding) &&
              EVP_DigestSignInit(context, NULL, NULL, NULL, key) == 1 &&
              EVP_DigestSign(context, out->signature, &size, binding, sizeof binding) == 1;
    EVP_MD_CTX_free(context);
    EVP_PKEY_free(key);
    return ok ? ERR_OK
              : err_format(errmsg, ERR_IO, "cannot sign the login request: %s", tls_pop_error());
}

enum err login_write_proof(const struct tls_stream *session, struct bytes secret,
                           struct buffer *out, struct errmsg *errmsg)
{
    struct login_proof proof;
    enum err e = sign_session(session, secret, &proof, errmsg);
    if (e == ERR_OK) {
        write_array(out, 2);
        write_bin(out, bytes_of(proof.key, sizeof proof.key));
        write_bin(out, bytes_of(proof.signature, sizeof proof.signature));
    }
    return e;
}

bool login_read_proof(struct bytes encoded, struct login_proof *out)
{
    struct reader r = reader_of(encoded);
    read_array_of(&r, 2);
    read_fixed_bin(&r, out->key, sizeof out->key);
    read_fixed_bin(&r, out->signature, sizeof out->signature);
    return reader_end(&r) == ERR_OK;
}

bool login_verify(const struct tls_stream *session, const struct login_proof *proof)
{
    uint8_t binding[TLS_HASH_BYTES];
    EVP_PKEY *key =
        EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, NULL, proof->key, sizeof proof->key);
    EVP_MD_CTX *context = EVP_MD_CTX_new();
    bool ok = key != NULL && context != NULL && tls_stream_binding(session, binding) &&
              EVP_DigestVerifyInit(context, NULL, NULL, NULL, key) == 1 &&
              EVP_DigestVerify(context, proof->signature, sizeof proof->signature, binding,
                               sizeof binding) == 1;
    EVP_MD_CTX_free(context);
    EVP_PKEY_free(key);
    ERR_clear_error(); /* TLS streams expect an empty error queue */
    return ok;
}
