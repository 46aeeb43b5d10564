/* Parses the PEM files of users. OpenSSL skips a block that does not begin in the first column, and
 * reports most other mistakes as "no start line". */
#include <string.h>

#include "base/assert.h"
#include "base/user_text.h"
#include "net/tls/internal.h"

#define NOT_PEM "it must be PEM text, and not DER, PKCS #12 or UTF-16"

static const char no_password[] = ""; /* Otherwise OpenSSL asks for one on the terminal. */

static bool contains(struct bytes text, const char *part)
{
    return text.size > 0 && memmem(text.data, text.size, part, strlen(part)) != NULL;
}

/* Removes the indentation of a line, and the byte order mark of a file that was appended there. */
static struct bytes trim_line(struct bytes line)
{
    line = user_text_skip_mark(line);
    size_t at = 0;
    while (at < line.size && (line.data[at] == ' ' || line.data[at] == '\t')) {
        at++;
    }
    return bytes_of(line.data + at, line.size - at);
}

/* Also accepts a marker that is mistyped, or that belongs to a format which OpenSSL skips. */
static bool ends_certificate(struct bytes line)
{
    return (contains(line, "END CERTIFICATE") && !contains(line, "REQUEST")) ||
           contains(line, "END TRUSTED CERTIFICATE") || contains(line, "END PKCS7");
}

/* Returns the trimmed lines without comments, and counts the lines that end a certificate. The
 * caller frees the result, which clears its memory. */
static BIO *open_pem(struct bytes pem, int *certificates_count)
{
    BIO *input = BIO_new(BIO_s_secmem());
    ASSERT(input != nullptr); /* Allocation failure is fatal. */
    *certificates_count = 0;
    for (size_t at = 0; at < pem.size;) {
        const uint8_t *newline = memchr(pem.data + at, '\n', pem.size - at);
        const size_t end = newline != nullptr ? (size_t)(newline - pem.data) + 1 : pem.size;
        const struct bytes line = trim_line(bytes_of(pem.data + at, end - at));
        at = end;
        if (line.size == 0 || line.data[0] == '#') {
            continue;
        }
        if (ends_certificate(line)) {
            ++*certificates_count;
        }
        ASSERT(BIO_write(input, line.data, (int)line.size) > 0);
    }
    BIO_set_mem_eof_return(input, 0);
    return input;
}

/* Returns nullptr if a block is malformed. */
static STACK_OF(X509) * read_certificates(BIO *input)
{
    STACK_OF(X509_INFO) *items =
        PEM_X509_INFO_read_bio(input, nullptr, nullptr, (void *)(uintptr_t)no_password);
    if (items == nullptr) {
        return nullptr;
    }
    STACK_OF(X509) *certificates = sk_X509_new_null();
    for (int i = 0; i < sk_X509_INFO_num(items); i++) {
        X509 *certificate = sk_X509_INFO_value(items, i)->x509;
        if (certificate != nullptr) {
            ASSERT(X509_add_cert(certificates, certificate, X509_ADD_FLAG_UP_REF) == 1);
        }
    }
    sk_X509_INFO_pop_free(items, X509_INFO_free);
    return certificates;
}

enum err tls_parse_certificates(struct bytes pem, const char *name, STACK_OF(X509) * *out,
                                struct errmsg *errmsg)
{
    while (pem.size > 0 && pem.data[pem.size - 1] == 0) { /* Some programs write the terminator. */
        pem.size--;
    }
    if (pem.size == 0) {
        return err_format(errmsg, ERR_INVALID, "cannot load %s: it is empty", name);
    }
    if (memchr(pem.data, 0, pem.size) != nullptr) {
        return err_format(errmsg, ERR_INVALID, "cannot load %s: all of " NOT_PEM, name);
    }
    int expected;
    BIO *input = open_pem(pem, &expected);
    STACK_OF(X509) *certificates = read_certificates(input);
    BIO_free(input);
    if (certificates == nullptr) {
        return err_format(errmsg, ERR_INVALID, "cannot load %s: it is incomplete or damaged (%s)",
                          name, tls_pop_error());
    }
    const int count = sk_X509_num(certificates);
    if (count > 0 && count >= expected) {
        *out = certificates;
        return ERR_OK;
    }
    sk_X509_pop_free(certificates, X509_free);
    if (expected > 0) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot load %s: only %d of its %d certificates can be read; each must "
                          "follow a line with only -----BEGIN CERTIFICATE-----",
                          name, count, expected);
    }
    return err_format(errmsg, ERR_INVALID, "cannot load %s: it has no certificate; %s", name,
                      contains(pem, "PRIVATE KEY-") ? "it is a private key" : NOT_PEM);
}

static const char *explain_unreadable_key(struct bytes pem, int certificates_count)
{
    if (contains(pem, "ENCRYPTED")) {
        return "the key has a passphrase; remove it with openssl pkey";
    }
    if (contains(pem, "PRIVATE KEY-")) {
        return "the key is incomplete, damaged or of an unsupported type";
    }
    if (certificates_count > 0) {
        return "it has no private key; it is a certificate";
    }
    return "it has no private key; " NOT_PEM;
}

enum err tls_parse_private_key(struct bytes pem, const char *name, EVP_PKEY **out,
                               struct errmsg *errmsg)
{
    int certificates_count;
    BIO *input = open_pem(pem, &certificates_count);
    *out = PEM_read_bio_PrivateKey(input, nullptr, nullptr, (void *)(uintptr_t)no_password);
    BIO_free(input);
    ERR_clear_error();
    if (*out == nullptr) {
        return err_format(errmsg, ERR_INVALID, "cannot load %s: %s", name,
                          explain_unreadable_key(pem, certificates_count));
    }
    return ERR_OK;
}

enum err tls_use_identity(SSL_CTX *context, const struct tls_identity *identity,
                          struct errmsg *errmsg)
{
    STACK_OF(X509) *chain = nullptr;
    EVP_PKEY *key = nullptr;
    X509 *leaf = nullptr;
    enum err e = tls_parse_certificates(identity->chain, identity->chain_name, &chain, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = tls_parse_private_key(identity->key, identity->key_name, &key, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    leaf = sk_X509_shift(chain);
    /* A context has a pair for each type of key, so it would accept two halves of different types. */
    if (X509_check_private_key(leaf, key) != 1) {
        ERR_clear_error();
        e = err_format(errmsg, ERR_INVALID,
                       "cannot load %s: it does not belong to the first certificate in %s",
                       identity->key_name, identity->chain_name);
    } else if (SSL_CTX_use_cert_and_key(context, leaf, key, chain, 1) != 1) {
        e = err_format(errmsg, ERR_INVALID, "cannot load %s: %s", identity->chain_name,
                       tls_pop_error());
    }

done:
    X509_free(leaf);
    EVP_PKEY_free(key);
    sk_X509_pop_free(chain, X509_free);
    return e;
}
