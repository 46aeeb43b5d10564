#include "net/tls/client_certificate.h"

#include <string.h>
#include <time.h>

#include <openssl/rand.h>

#include "net/tls/internal.h"

/* Security level 2 rejects SHA-1 signatures and RSA keys of less than 2,048 bits. */
enum { SECURITY_LEVEL = 2, MS_PER_S = 1000 };

/* All certificates from tokens name the same issuer, so that a server can ask for them. */
static bool set_token_issuer(X509_NAME *name)
{
    return tls_add_common_name(name, "moonkeeper user token");
}

X509_NAME *client_certificate_token_issuer(void)
{
    X509_NAME *name = X509_NAME_new();
    if (name != NULL && !set_token_issuer(name)) {
        X509_NAME_free(name);
        return NULL;
    }
    return name;
}

/* ---- verification ---------------------------------------------------------------------------- */

static bool is_user_name(const unsigned char *text, int size)
{
    static const char allowed[] =
        "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-";
    /* OpenSSL terminates the text. An embedded NUL ends the span early. */
    return size > 0 && size <= TLS_USER_NAME_MAX &&
           strspn((const char *)text, allowed) == (size_t)size;
}

/* Copies the common name to out. Returns the reason why it is not acceptable, or NULL. */
static const char *read_name(const X509 *certificate, char out[TLS_USER_NAME_MAX + 1])
{
    const X509_NAME *subject = X509_get_subject_name(certificate);
    int at = X509_NAME_get_index_by_NID(subject, NID_commonName, -1);
    /* With several names, the CA may have validated a different one than we would use. */
    if (at < 0 || X509_NAME_get_index_by_NID(subject, NID_commonName, at) >= 0) {
        return "the subject must have exactly one common name";
    }
    unsigned char *text = NULL;
    int size =
        ASN1_STRING_to_UTF8(&text, X509_NAME_ENTRY_get_data(X509_NAME_get_entry(subject, at)));
    bool is_valid = is_user_name(text, size);
    if (is_valid) {
        memcpy(out, text, (size_t)size + 1);
    }
    OPENSSL_free(text);
    return is_valid ? NULL : "the common name is not a valid user name";
}

/* Returns 0 if the time is malformed. */
static int64_t to_unix_ms(const ASN1_TIME *time)
{
    struct tm fields;
    if (ASN1_TIME_to_tm(time, &fields) != 1) {
        return 0;
    }
    return (int64_t)timegm(&fields) * MS_PER_S;
}

int64_t tls_renewal_ms(const X509 *certificate)
{
    enum { NOTICE_MS_MAX = 14 * 24 * 3600 * MS_PER_S };
    int64_t expires_ms = to_unix_ms(X509_get0_notAfter(certificate));
    int64_t lifetime_ms = expires_ms - to_unix_ms(X509_get0_notBefore(certificate));
    int64_t notice_ms = lifetime_ms / 10;
    return expires_ms - (notice_ms < NOTICE_MS_MAX ? notice_ms : NOTICE_MS_MAX);
}

/* Lowers the deadlines in `out` if this certificate has earlier ones. */
static void limit_validity(const X509 *certificate, struct client_certificate *out)
{
    int64_t expires_ms = to_unix_ms(X509_get0_notAfter(certificate));
    int64_t renew_ms = tls_renewal_ms(certificate);
    if (expires_ms < out->expires_ms) {
        out->expires_ms = expires_ms;
    }
    if (renew_ms < out->renew_ms) {
        out->renew_ms = renew_ms;
    }
}

static bool is_from_token(const X509 *certificate)
{
    X509_NAME *issuer = client_certificate_token_issuer();
    bool is_equal = issuer != NULL && X509_NAME_cmp(X509_get_issuer_name(certificate), issuer) == 0;
    X509_NAME_free(issuer);
    return is_equal;
}

/* Checks the dates of a certificate from a token, and its signature by the key that the certificate
 * itself names. Stores that key and the deadlines in out. Returns an X509_V_ code. */
static int verify_token_certificate(X509 *certificate, struct client_certificate *out)
{
    const ASN1_OCTET_STRING *id = X509_get0_authority_key_id(certificate);
    if (id == NULL || ASN1_STRING_length(id) != TLS_ISSUER_KEY_BYTES) {
        return X509_V_ERR_UNABLE_TO_DECODE_ISSUER_PUBLIC_KEY;
    }
    memcpy(out->issuer_key, ASN1_STRING_get0_data(id), sizeof out->issuer_key);
    EVP_PKEY *issuer = EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, NULL, out->issuer_key,
                                                   sizeof out->issuer_key);
    bool is_signed = issuer != NULL && X509_verify(certificate, issuer) == 1;
    EVP_PKEY_free(issuer);
    if (!is_signed) {
        return X509_V_ERR_CERT_SIGNATURE_FAILURE;
    }
    /* The comparison returns 0 for a malformed time, which fails both checks. */
    if (X509_cmp_current_time(X509_get0_notBefore(certificate)) >= 0) {
        return X509_V_ERR_CERT_NOT_YET_VALID;
    }
    out->expires_ms = out->renew_ms = INT64_MAX;
    limit_validity(certificate, out);
    return X509_cmp_current_time(X509_get0_notAfter(certificate)) > 0 ? X509_V_OK
                                                                      : X509_V_ERR_CERT_HAS_EXPIRED;
}

/* Verifies the peer's chain against the configured authorities, and stores its earliest deadlines
 * in out. Returns an X509_V_ code. */
static int verify_chain(const SSL *ssl, X509_STORE *authorities, struct client_certificate *out)
{
    X509_STORE_CTX *check = X509_STORE_CTX_new();
    if (check == NULL ||
        X509_STORE_CTX_init(check, authorities, SSL_get0_peer_certificate(ssl),
                            SSL_get_peer_cert_chain(ssl)) != 1 ||
        X509_STORE_CTX_set_purpose(check, X509_PURPOSE_SSL_CLIENT) != 1) {
        X509_STORE_CTX_free(check);
        return X509_V_ERR_OUT_OF_MEM;
    }
    /* The file may name an intermediate CA, in order not to trust the root's other subordinates. */
    X509_STORE_CTX_set_flags(check, X509_V_FLAG_PARTIAL_CHAIN);
    X509_VERIFY_PARAM_set_auth_level(X509_STORE_CTX_get0_param(check), SECURITY_LEVEL);
    int code = X509_V_OK;
    if (X509_verify_cert(check) != 1) {
        code = X509_STORE_CTX_get_error(check);
        if (code == X509_V_OK) {
            code = X509_V_ERR_UNSPECIFIED;
        }
    }
    const STACK_OF(X509) *chain = X509_STORE_CTX_get0_chain(check);
    out->expires_ms = out->renew_ms = INT64_MAX;
    for (int i = 0; code == X509_V_OK && i < sk_X509_num(chain); i++) {
        limit_validity(sk_X509_value(chain, i), out);
    }
    X509_STORE_CTX_free(check);
    return code;
}

/* Verifies the certificate by the rules for its issuer, and fills in out except for the name and
 * the problem. Returns the problem, or NULL. */
static const char *verify_issuer(const SSL *ssl, X509_STORE *authorities,
                                 struct client_certificate *out)
{
    X509 *certificate = SSL_get0_peer_certificate(ssl);
    out->is_from_token = is_from_token(certificate);
    if (!out->is_from_token && authorities == NULL) {
        return "it was not issued by moonkeeper users certificate, and tls.client_ca is not set";
    }
    int code = out->is_from_token ? verify_token_certificate(certificate, out)
                                  : verify_chain(ssl, authorities, out);
    return code == X509_V_OK ? NULL : X509_verify_cert_error_string(code);
}

bool client_certificate_verify(const SSL *ssl, X509_STORE *authorities,
                               struct client_certificate *out)
{
    /* Until the handshake ends, the client has not proved that it holds the private key. */
    if (SSL_is_init_finished(ssl) != 1 || SSL_get0_peer_certificate(ssl) == NULL) {
        return false;
    }
    *out = (struct client_certificate){0};
    out->problem = verify_issuer(ssl, authorities, out);
    if (out->problem == NULL) {
        out->problem = read_name(SSL_get0_peer_certificate(ssl), out->name);
    }
    ERR_clear_error(); /* libevent would attribute the errors to the connection. */
    return true;
}

/* ---- issuing --------------------------------------------------------------------------------- */

static bool add_issuer(X509 *certificate, const EVP_PKEY *issuer)
{
    uint8_t key[TLS_ISSUER_KEY_BYTES];
    size_t size = sizeof key;
    AUTHORITY_KEYID id = {.keyid = ASN1_OCTET_STRING_new()};
    bool is_added = id.keyid != NULL && EVP_PKEY_get_raw_public_key(issuer, key, &size) == 1 &&
                    ASN1_OCTET_STRING_set(id.keyid, key, sizeof key) == 1 &&
                    X509_add1_ext_i2d(certificate, NID_authority_key_identifier, &id, 0,
                                      X509V3_ADD_DEFAULT) == 1 &&
                    set_token_issuer(X509_get_issuer_name(certificate));
    ASN1_OCTET_STRING_free(id.keyid);
    return is_added;
}

/* Key stores reject two certificates that have the same issuer name and serial number. The lowest
 * bit is set because the number must not be 0 (RFC 5280 §4.1.2.2). */
static bool set_random_serial_number(X509 *certificate)
{
    uint64_t number;
    return RAND_bytes((unsigned char *)&number, sizeof number) == 1 &&
           ASN1_INTEGER_set_uint64(X509_get_serialNumber(certificate), number | 1) == 1;
}

/* Adds the issuer, the expiration (0: never) and the extensions, and signs the certificate. */
static bool complete_certificate(X509 *c, EVP_PKEY *issuer, int64_t expires_ms)
{
    return set_random_serial_number(c) && add_issuer(c, issuer) &&
           (expires_ms == 0 ||
            ASN1_TIME_set(X509_getm_notAfter(c), (time_t)(expires_ms / MS_PER_S)) != NULL) &&
           tls_add_extension(c, c, NID_basic_constraints, "critical,CA:FALSE") &&
           tls_add_extension(c, c, NID_key_usage, "critical,digitalSignature") &&
           tls_add_extension(c, c, NID_ext_key_usage, "clientAuth") &&
           X509_sign(c, issuer, NULL) > 0;
}

enum err client_certificate_issue(EVP_PKEY *issuer,
                                  const struct client_certificate_request *request,
                                  struct client_certificate_files *out, struct errmsg *errmsg)
{
    EVP_PKEY *pair = tls_generate_pair(&out->key);
    X509 *certificate = pair != NULL ? tls_new_certificate(pair, request->name) : NULL;
    bool is_issued = certificate != NULL &&
                     complete_certificate(certificate, issuer, request->expires_ms) &&
                     tls_write_certificate(certificate, &out->certificate);
    X509_free(certificate);
    EVP_PKEY_free(pair);
    return is_issued
               ? ERR_OK
               : err_format(errmsg, ERR_IO, "cannot create a certificate: %s", tls_pop_error());
}

void client_certificate_files_close(struct client_certificate_files *files)
{
    if (files->key.size > 0) {
        explicit_bzero(files->key.data, files->key.size);
    }
    buffer_close(&files->key);
    buffer_close(&files->certificate);
}
