/* Sites: the certificates of a name, as OpenSSL's objects.
 *
 * Flow: a response is hashed first. It is parsed only if no site has that digest: OpenSSL needs about as long to parse
 * a certificate as to run a handshake. Source: `Certificate` in edge/api/proto/edge.proto. */

#include "cinnabar.h"

#include <openssl/params.h>

enum { RESPONSE_CERTIFICATE = 1 };
enum { ZONE = 1, ID = 2, KIND = 4, CHAIN = 5, SERVES = 7, MIN_TLS_VERSION = 9 };

/* A `Certificate`; it points into the response. */
typedef struct {
    ngx_str_t zone, id, serves, chain[CHAIN_MAX];
    size_t chain_length;
    uint64_t kind, version_min;
} record_t;

static struct {
    u_char digest[DIGEST_BYTES];
    X509 *certificate;
} issuers[ISSUER_SLOTS];

ngx_uint_t notice_slot(ngx_str_t name) {
    size_t star = name.len > 0 && name.data[0] == '*';
    return ngx_crc32_long(name.data + star, name.len - star) % NOTICE_SLOTS;
}

bool digest_parts(const ngx_str_t *parts, size_t count, u_char digest[DIGEST_BYTES]) {
    /* Kept, because fetching the algorithm costs more than the hash. */
    static EVP_MD *sha256;
    if (!sha256) sha256 = EVP_MD_fetch(NULL, "SHA256", NULL);
    EVP_MD_CTX *hash = EVP_MD_CTX_new();
    bool ok = sha256 && hash && EVP_DigestInit_ex(hash, sha256, NULL);
    for (size_t i = 0; ok && i < count; i++) {
        uint32_t length = htonl(parts[i].len);
        ok = EVP_DigestUpdate(hash, &length, sizeof length) && EVP_DigestUpdate(hash, parts[i].data, parts[i].len);
    }
    ok = ok && EVP_DigestFinal_ex(hash, digest, NULL);
    EVP_MD_CTX_free(hash);
    return ok;
}

static bool read_record(ngx_str_t message, record_t *record) {
    *record = (record_t){0};
    for (field_t field; wire_next(&message, &field);) {
        if (field.number == ZONE) record->zone = field.bytes;
        if (field.number == ID) record->id = field.bytes;
        if (field.number == KIND) record->kind = field.value;
        if (field.number == SERVES) record->serves = field.bytes;
        if (field.number == MIN_TLS_VERSION) record->version_min = field.value;
        if (field.number == CHAIN) {
            if (record->chain_length == CHAIN_MAX) return false;
            record->chain[record->chain_length++] = field.bytes;
        }
    }
    return message.len == 0 && record->zone.len && record->id.len && record->chain_length &&
           record->version_min <= 0xffff;
}

/* The record's version is left out: a new policy or a rotation ends no session. */
static bool digest_records(const record_t *records, size_t count, int version_min, u_char *digest) {
    u_char version[] = {version_min >> 8, version_min};
    ngx_str_t parts[1 + KINDS_MAX * (2 + CHAIN_MAX)] = {{sizeof version, version}}, *next = parts + 1;
    for (const record_t *record = records; record < records + count; record++) {
        *next++ = record->zone;
        *next++ = record->id;
        for (size_t i = 0; i < record->chain_length; i++) *next++ = record->chain[i];
    }
    return digest_parts(parts, next - parts, digest);
}

static X509 *parse(ngx_str_t der) {
    const u_char *start = der.data;
    return d2i_X509(NULL, &start, der.len);
}

static bool add_issuer(STACK_OF(X509) *chain, ngx_str_t der) {
    u_char digest[DIGEST_BYTES];
    if (!digest_parts(&der, 1, digest)) return false;
    size_t slot = digest[0] % ISSUER_SLOTS;
    if (!issuers[slot].certificate || ngx_memcmp(issuers[slot].digest, digest, DIGEST_BYTES) != 0) {
        X509_free(issuers[slot].certificate);
        issuers[slot].certificate = parse(der);
        ngx_memcpy(issuers[slot].digest, digest, DIGEST_BYTES);
    }
    return issuers[slot].certificate && X509_add_cert(chain, issuers[slot].certificate, X509_ADD_FLAG_UP_REF);
}

void site_free_issuers(void) {
    for (size_t slot = 0; slot < ISSUER_SLOTS; slot++) X509_free(issuers[slot].certificate);
    ngx_memzero(issuers, sizeof issuers);
}

/* Percent-encodes; writes at most 3 bytes for each one. */
static u_char *escape(u_char *out, ngx_str_t text, const char *kept) {
    for (size_t i = 0; i < text.len; i++) {
        u_char byte = text.data[i];
        bool is_kept = byte < 0x80 && (isalnum(byte) || (byte && strchr(kept, byte)));
        out = is_kept ? ngx_cpymem(out, &byte, 1) : ngx_sprintf(out, "%%%02Xd", (int)byte);
    }
    return out;
}

/* The provider's key: a URI and the public half. */
static EVP_PKEY *make_key(const record_t *record, X509 *leaf, ngx_str_t socket) {
    static const char *const algorithms[] = {NULL, "EC", "RSA", "ED25519"};
    size_t size = sizeof "cinnabar:/?socket=" + 3 * (record->zone.len + record->id.len + socket.len);
    u_char *uri = ngx_alloc(size, ngx_cycle->log), *spki = NULL;
    int spki_length = i2d_X509_PUBKEY(X509_get_X509_PUBKEY(leaf), &spki);
    EVP_PKEY_CTX *maker = EVP_PKEY_CTX_new_from_name(NULL, algorithms[record->kind], "provider=" PROVIDER);
    EVP_PKEY *key = NULL;
    if (uri && spki_length > 0 && maker && EVP_PKEY_fromdata_init(maker) == 1) {
        u_char *end = escape(ngx_sprintf(uri, "cinnabar:"), record->zone, "-._~");
        end = escape(ngx_sprintf(end, "/"), record->id, "");
        end = escape(ngx_sprintf(end, "?socket="), socket, "-._~/");
        *end = '\0';
        int yes = 1;
        OSSL_PARAM parameters[] = {
            OSSL_PARAM_utf8_string("cinnabar-uri", uri, end - uri),
            OSSL_PARAM_octet_string("cinnabar-spki", spki, spki_length),
            OSSL_PARAM_int("cinnabar-lend-socket", &yes),
            OSSL_PARAM_END,
        };
        EVP_PKEY_fromdata(maker, &key, EVP_PKEY_KEYPAIR, parameters);
    }
    EVP_PKEY_CTX_free(maker);
    OPENSSL_free(spki);
    ngx_free(uri);
    return key;
}

/* OpenSSL would refuse the whole chain for an old cross-certificate at its end, which no client needs. */
static void drop_weak_end(STACK_OF(X509) *chain) {
    int count = sk_X509_num(chain), bits;
    if (count == 0 || !X509_get_signature_info(sk_X509_value(chain, count - 1), NULL, NULL, &bits, NULL)) return;
    if (bits < SECURITY_BITS_MIN) X509_free(sk_X509_pop(chain));
}

static const char *make_certificate(certificate_t *made, const record_t *record, ngx_str_t socket) {
    made->slot = notice_slot(record->id);
    made->leaf = parse(record->chain[0]);
    made->chain = sk_X509_new_null();
    bool ok = made->leaf && made->chain;
    for (size_t i = 1; ok && i < record->chain_length; i++) ok = add_issuer(made->chain, record->chain[i]);
    if (!ok) return "OpenSSL cannot read the certificate chain";
    drop_weak_end(made->chain);
    made->key = make_key(record, made->leaf, socket);
    return made->key ? NULL : "the provider " PROVIDER " refuses the certificate's key";
}

const char *site_read(ngx_rbtree_t *sites, ngx_str_t socket, ngx_str_t response, site_t **found, bool *is_wildcard) {
    record_t records[KINDS_MAX], record;
    size_t count = 0;
    /* The edge node signs for no older version. */
    int version_min = TLS1_2_VERSION;
    *found = NULL;
    *is_wildcard = true;
    for (field_t field; wire_next(&response, &field);) {
        if (field.number != RESPONSE_CERTIFICATE) continue;
        if (!read_record(field.bytes, &record)) return "malformed certificate in the response";
        /* A newer edge node may know further kinds. */
        if (record.kind == 0 || record.kind > KINDS_MAX) continue;
        if (count == KINDS_MAX) return "too many certificates in the response";
        records[count++] = record;
        version_min = ngx_max(version_min, (int)record.version_min);
        *is_wildcard &= record.serves.len > 0 && record.serves.data[0] == '*';
    }
    if (response.len > 0) return "malformed response";
    if (count == 0) return NULL;

    u_char digest[DIGEST_BYTES];
    if (!digest_records(records, count, version_min, digest)) return "SHA-256 failed";
    uint32_t hash = ngx_crc32_short(digest, 4);
    *found = site_share((site_t *)ngx_str_rbtree_lookup(sites, &(ngx_str_t){DIGEST_BYTES, digest}, hash));
    if (*found) return NULL;

    site_t *site = ngx_alloc(sizeof *site, ngx_cycle->log);
    if (!site) return "out of memory";
    *site = (site_t){.tree = sites, .references = 1, .count = count, .version_min = version_min};
    ngx_memcpy(site->digest, digest, DIGEST_BYTES);
    site->index = (ngx_str_node_t){.node.key = hash, .str = {DIGEST_BYTES, site->digest}};
    ngx_rbtree_insert(sites, &site->index.node);
    for (size_t i = 0; i < count; i++) {
        const char *problem = make_certificate(&site->certificates[i], &records[i], socket);
        if (problem) {
            site_release(site);
            return problem;
        }
    }
    *found = site;
    return NULL;
}

site_t *site_share(site_t *site) {
    if (site) site->references++;
    return site;
}

void site_release(site_t *site) {
    if (!site || --site->references > 0) return;
    ngx_rbtree_delete(site->tree, &site->index.node);
    for (size_t i = 0; i < site->count; i++) {
        X509_free(site->certificates[i].leaf);
        sk_X509_pop_free(site->certificates[i].chain, X509_free);
        EVP_PKEY_free(site->certificates[i].key);
    }
    ngx_free(site);
}
