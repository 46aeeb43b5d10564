#include "net/tls/key.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <sha2.h>

#include "base/alloc.h"
#include "net/tls/hosts.h"
#include "net/tls/internal.h"

const char *tls_pop_error(void)
{
    unsigned long error = ERR_peek_error();
    const char *text = ERR_reason_error_string(error);
    ERR_clear_error();
    if (text != NULL) {
        return text;
    }
    return error == 0 ? "the connection was closed" : "unknown error";
}

/* ---- hashes --------------------------------------------------------------------------------- */

/* Hashes and frees der. size is the return value of i2d_*(). */
static bool hash_der(unsigned char *der, int size, uint8_t out[TLS_HASH_BYTES])
{
    if (size <= 0) {
        return false;
    }
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, der, (size_t)size);
    SHA256Final(out, &sha);
    OPENSSL_free(der);
    return true;
}

static bool hash_pair(EVP_PKEY *pair, uint8_t out[TLS_HASH_BYTES])
{
    unsigned char *der = NULL;
    int size = i2d_PUBKEY(pair, &der);
    return hash_der(der, size, out);
}

bool tls_hash_certificate_key(X509 *certificate, uint8_t out[TLS_HASH_BYTES])
{
    unsigned char *der = NULL;
    int size = i2d_X509_PUBKEY(X509_get_X509_PUBKEY(certificate), &der);
    return hash_der(der, size, out);
}

const char *tls_hash_text(const uint8_t hash[TLS_HASH_BYTES], char out[TLS_HASH_TEXT_MAX])
{
    for (unsigned i = 0; i < TLS_HASH_BYTES; i++) {
        snprintf(out + (size_t)2 * i, 3, "%02x", hash[i]);
    }
    return out;
}

static bool parse_hash(const char *text, size_t size, uint8_t out[TLS_HASH_BYTES])
{
    if (size != (size_t)2 * TLS_HASH_BYTES || strspn(text, "0123456789abcdef") < size) {
        return false;
    }
    for (unsigned i = 0; i < TLS_HASH_BYTES; i++) {
        const char digits[] = {text[2 * i], text[2 * i + 1], 0};
        out[i] = (uint8_t)strtoul(digits, NULL, 16);
    }
    return true;
}

enum err tls_hashes_add(struct tls_hashes *h, const char *text, struct errmsg *errmsg)
{
    for (;;) {
        uint8_t hash[TLS_HASH_BYTES];
        size_t size = strcspn(text, ",");
        if (!parse_hash(text, size, hash)) {
            /* The text is not quoted, because it may be a misplaced token. */
            return err_format(errmsg, ERR_INVALID,
                              "invalid key hash: expected 64 lowercase hex digits, with commas "
                              "between hashes");
        }
        buffer_add(&h->all, hash, sizeof hash);
        if (text[size] != ',') {
            return ERR_OK;
        }
        text += size + 1;
    }
}

bool tls_hashes_contain(const struct tls_hashes *h, const uint8_t hash[TLS_HASH_BYTES])
{
    for (size_t at = 0; at < h->all.size; at += TLS_HASH_BYTES) {
        /* The hashes are public, so the comparison need not take constant time. */
        if (memcmp(h->all.data + at, hash, TLS_HASH_BYTES) == 0) {
            return true;
        }
    }
    return false;
}

void tls_hashes_close(struct tls_hashes *h)
{
    buffer_close(&h->all);
}

/* ---- certificates ---------------------------------------------------------------------------- */

bool tls_add_extension(X509 *certificate, X509 *issuer, int kind, const char *value)
{
    X509V3_CTX about = {0};
    X509V3_set_ctx(&about, issuer, certificate, NULL, NULL, 0);
    X509_EXTENSION *extension = X509V3_EXT_conf_nid(NULL, &about, kind, value);
    bool added = extension != NULL && X509_add_ext(certificate, extension, -1) == 1;
    X509_EXTENSION_free(extension);
    return added;
}

/* Sets an unlimited validity period, so that an incorrect clock cannot cause verification to
 * fail. */
static bool set_dates(X509 *certificate)
{
    return ASN1_TIME_set_string(X509_getm_notBefore(certificate), "19700101000000Z") == 1 &&
           ASN1_TIME_set_string(X509_getm_notAfter(certificate), "99991231235959Z") == 1;
}

bool tls_add_common_name(X509_NAME *name, const char *text)
{
    return X509_NAME_add_entry_by_txt(name, "CN", MBSTRING_ASC, (const unsigned char *)text, -1, -1,
                                      0) == 1;
}

/* An issuer signs new certificates at each start, and must never repeat a number (RFC 5280, §4.1.2.2). */
static bool set_random_serial(X509 *certificate)
{
    enum { SERIAL_BITS = 127 };
    BIGNUM *number = BN_new();
    const bool is_set = number != NULL &&
                        BN_rand(number, SERIAL_BITS, BN_RAND_TOP_ONE, BN_RAND_BOTTOM_ANY) == 1 &&
                        BN_to_ASN1_INTEGER(number, X509_get_serialNumber(certificate)) != NULL;
    BN_free(number);
    return is_set;
}

X509 *tls_new_certificate(EVP_PKEY *pair, const char *common_name)
{
    X509 *c = X509_new();
    bool made = c != NULL && X509_set_version(c, X509_VERSION_3) == 1 && set_dates(c) &&
                set_random_serial(c) && X509_set_pubkey(c, pair) == 1 &&
                tls_add_common_name(X509_get_subject_name(c), common_name) &&
                tls_add_extension(c, c, NID_subject_key_identifier, "hash");
    if (!made) {
        X509_free(c);
        return NULL;
    }
    return c;
}

bool tls_write_certificate(const X509 *certificate, struct buffer *pem)
{
    BIO *text = BIO_new(BIO_s_mem());
    char *data = NULL;
    bool is_written = text != NULL && PEM_write_bio_X509(text, certificate) == 1;
    if (is_written) {
        long size = BIO_get_mem_data(text, &data);
        buffer_add(pem, data, (size_t)size);
    }
    BIO_free(text);
    return is_written;
}

/* Requires k->ca, which issues all certificates of a node. */
static bool sign_certificate(struct tls_key *k, X509 *certificate)
{
    return X509_set_issuer_name(certificate, X509_get_subject_name(k->ca)) == 1 &&
           X509_sign(certificate, k->pair, EVP_sha256()) > 0;
}

/* Replaces k->ca. The subject and the key never change, so the copies of an earlier CA that clients
 * have saved remain valid. */
static bool make_ca(struct tls_key *k, const char *hosts)
{
    char name[64], hash[TLS_HASH_TEXT_MAX];
    struct buffer constraints = {0};
    tls_hosts_format_constraints(hosts, &constraints);
    /* The name must be unique per key, because clients look up issuers by name. */
    snprintf(name, sizeof name, "moonkeeper %.16s", tls_hash_text(k->hash, hash));
    X509_free(k->ca);
    k->ca = tls_new_certificate(k->pair, name);
    /* The constraints are not critical, so that a client that does not support them can still
     * connect. */
    bool made =
        k->ca != NULL &&
        tls_add_extension(k->ca, k->ca, NID_basic_constraints, "critical,CA:TRUE") &&
        tls_add_extension(k->ca, k->ca, NID_key_usage, "critical,keyCertSign,digitalSignature") &&
        (constraints.size == 0 ||
         tls_add_extension(k->ca, k->ca, NID_name_constraints, buffer_text(&constraints))) &&
        sign_certificate(k, k->ca);
    buffer_close(&constraints);
    return made;
}

/* Creates a leaf for k->hosts and added_name, which may be empty. Returns NULL on failure. */
static X509 *new_leaf(struct tls_key *k, const char *added_name)
{
    struct buffer hosts = {0}, names = {0};
    buffer_add_format(&hosts, "%s %s", k->hosts, added_name);
    tls_hosts_format_alt_names(buffer_text(&hosts), &names);
    X509 *leaf = tls_new_certificate(k->pair, "moonkeeper");
    bool made = leaf != NULL &&
                tls_add_extension(leaf, k->ca, NID_authority_key_identifier, "keyid") &&
                tls_add_extension(leaf, k->ca, NID_basic_constraints, "critical,CA:FALSE") &&
                (names.size == 0 ||
                 tls_add_extension(leaf, k->ca, NID_subject_alt_name, buffer_text(&names))) &&
                sign_certificate(k, leaf);
    buffer_close(&hosts);
    buffer_close(&names);
    if (!made) {
        X509_free(leaf);
        return NULL;
    }
    return leaf;
}

static enum err fail_certificate(struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_IO, "cannot create a certificate: %s", tls_pop_error());
}

X509 *tls_key_find_leaf(const struct tls_key *k, const char *name)
{
    if (X509_check_host(k->certificate, name, 0, 0, NULL) == 1) {
        return k->certificate;
    }
    for (int i = 0; i < sk_X509_num(k->added_leaves); i++) {
        if (X509_check_host(sk_X509_value(k->added_leaves, i), name, 0, 0, NULL) == 1) {
            return sk_X509_value(k->added_leaves, i);
        }
    }
    return NULL;
}

enum err tls_key_add_names(struct tls_key *k, const char *names, struct errmsg *errmsg)
{
    struct buffer permitted = {0};
    buffer_add_format(&permitted, "%s", k->hosts);
    bool made = true;
    for (struct tls_host name; made && tls_hosts_next(&names, &name);) {
        if (tls_key_find_leaf(k, name.text) == NULL) {
            X509 *leaf = new_leaf(k, name.text);
            made = leaf != NULL && sk_X509_push(k->added_leaves, leaf) > 0;
            buffer_add_format(&permitted, " %s", name.text);
        }
    }
    made = made && make_ca(k, buffer_text(&permitted));
    buffer_close(&permitted);
    return made ? ERR_OK : fail_certificate(errmsg);
}

bool tls_key_use(const struct tls_key *k, SSL_CTX *context)
{
    return SSL_CTX_use_certificate(context, k->certificate) == 1 &&
           SSL_CTX_use_PrivateKey(context, k->pair) == 1 &&
           SSL_CTX_add1_chain_cert(context, k->ca) == 1;
}

/* ---- keys ----------------------------------------------------------------------------------- */

EVP_PKEY *tls_generate_pair(struct buffer *pem)
{
    EVP_PKEY *pair = EVP_PKEY_Q_keygen(NULL, NULL, "EC", "P-256");
    BIO *text = BIO_new(BIO_s_mem());
    char *data = NULL;
    if (pair != NULL && text != NULL &&
        PEM_write_bio_PKCS8PrivateKey(text, pair, NULL, NULL, 0, NULL, NULL) == 1) {
        long size = BIO_get_mem_data(text, &data);
        buffer_add(pem, data, (size_t)size);
        explicit_bzero(data, (size_t)size);
    } else {
        EVP_PKEY_free(pair);
        pair = NULL;
    }
    BIO_free(text);
    return pair;
}

enum err tls_key_generate(struct buffer *pem, struct errmsg *errmsg)
{
    EVP_PKEY *pair = tls_generate_pair(pem);
    if (pair == NULL) {
        return err_format(errmsg, ERR_IO, "cannot generate a key: %s", tls_pop_error());
    }
    EVP_PKEY_free(pair);
    return ERR_OK;
}

static bool make_default_certificates(struct tls_key *k)
{
    if (!make_ca(k, k->hosts)) {
        return false;
    }
    k->certificate = new_leaf(k, "");
    return k->certificate != NULL;
}

enum err tls_key_open(struct bytes pem, const char *hosts, struct tls_key **out,
                      struct errmsg *errmsg)
{
    enum err e = ERR_OK;
    struct tls_key *k = NEW(struct tls_key);
    k->hosts = alloc_string(hosts);
    k->added_leaves = sk_X509_new_null();
    BIO *text = BIO_new_mem_buf(pem.data, (int)pem.size);
    char no_password[] = ""; /* Otherwise OpenSSL asks for one on the terminal. */
    k->pair = PEM_read_bio_PrivateKey(text, NULL, NULL, no_password);
    BIO_free(text);
    if (k->pair == NULL || !hash_pair(k->pair, k->hash)) {
        e = err_format(errmsg, ERR_CORRUPT, "no valid private key: %s", tls_pop_error());
    } else if (!make_default_certificates(k)) {
        e = fail_certificate(errmsg);
    }
    if (e != ERR_OK) {
        tls_key_free(k);
        return e;
    }
    *out = k;
    return ERR_OK;
}

void tls_key_free(struct tls_key *k)
{
    if (k == NULL) {
        return;
    }
    free(k->hosts);
    sk_X509_pop_free(k->added_leaves, X509_free);
    X509_free(k->certificate);
    X509_free(k->ca);
    EVP_PKEY_free(k->pair);
    free(k);
}

const uint8_t *tls_key_hash(const struct tls_key *k)
{
    return k->hash;
}
