/* Signs a TLS 1.3 CertificateVerify through libcrypto, for test_provider.py: `jobs FILE COMMAND...`.
 *
 * FILE has a certificate and its stub. Each signature is verified. A command prints its figure, and any errors. */

#include <dirent.h>
#include <openssl/async.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <poll.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

enum { JOBS = 8, PAINT_BYTES = 28 << 10, MARGIN_BYTES = 256 };

static EVP_PKEY *key;
static X509 *leaf;
static ASYNC_WAIT_CTX *waits[JOBS];
/* OpenSSL cannot free a paused job. These pointers keep abandoned ones reachable for valgrind. */
static ASYNC_JOB *jobs[JOBS];

static int sign(void *unused) {
    unsigned char message[130] = {0}, signature[512];
    size_t length = sizeof signature;
    const char *hash = EVP_PKEY_is_a(key, "ED25519") ? NULL : EVP_PKEY_get_bits(key) == 384 ? "SHA384" : "SHA256";
    OSSL_PARAM pss[] = {OSSL_PARAM_utf8_string("pad-mode", "pss", 3), OSSL_PARAM_END};
    OSSL_PARAM *params = EVP_PKEY_is_a(key, "RSA") ? pss : NULL;
    memset(message, ' ', 64);
    strcpy((char *)message + 64, "TLS 1.3, server CertificateVerify");
    EVP_MD_CTX *signer = EVP_MD_CTX_new(), *verifier = EVP_MD_CTX_new();
    int ok = EVP_DigestSignInit_ex(signer, NULL, hash, NULL, NULL, key, params) == 1 &&
             EVP_DigestSign(signer, signature, &length, message, sizeof message) == 1 &&
             EVP_DigestVerifyInit_ex(verifier, NULL, hash, NULL, NULL, X509_get0_pubkey(leaf), params) == 1 &&
             EVP_DigestVerify(verifier, signature, length, message, sizeof message) == 1;
    EVP_MD_CTX_free(signer);
    EVP_MD_CTX_free(verifier);
    return ok;
}

/* The bytes of the job's stack that `sign` has used. */
static int measure(void *unused) {
    volatile unsigned char *top = __builtin_frame_address(0);
    int depth;
    for (depth = MARGIN_BYTES; depth <= PAINT_BYTES; depth++) top[-depth] = 0xa5;
    sign(NULL);
    for (depth = PAINT_BYTES; top[-depth] == 0xa5;) depth--;
    return depth;
}

/* Starts jobs, and resumes each once too early. Returns how many have paused; `sum` gets the results of the others. */
static int start(int count, int (*work)(void *), int *sum) {
    int paused = 0, result;
    for (int i = 0; i < count; i++) {
        waits[i] = ASYNC_WAIT_CTX_new();
        paused += ASYNC_start_job(&jobs[i], waits[i], &result, work, NULL, 0) == ASYNC_PAUSE;
        if (!jobs[i] || ASYNC_start_job(&jobs[i], waits[i], &result, work, NULL, 0) == ASYNC_FINISH) *sum += result;
    }
    return paused;
}

/* Resumes jobs only when their descriptors are readable, without a timeout. Returns the sum of their results. */
static int run(int count, int (*work)(void *)) {
    int sum = 0, result;
    printf("paused %d\n", start(count, work, &sum));
    for (int i = 0; i < count; i++) {
        struct pollfd ready = {.events = POLLIN};
        size_t one;
        while (jobs[i] && ASYNC_WAIT_CTX_get_all_fds(waits[i], &ready.fd, &one) && poll(&ready, 1, -1) == 1) {
            if (ASYNC_start_job(&jobs[i], waits[i], &result, work, NULL, 0) == ASYNC_FINISH) sum += result;
        }
        if (ASYNC_WAIT_CTX_get_all_fds(waits[i], &ready.fd, &one) && poll(&ready, 1, 0) != 0) puts("still readable");
        ASYNC_WAIT_CTX_free(waits[i]);
    }
    return sum;
}

static int descriptors(void) {
    int count = 0;
    DIR *directory = opendir("/proc/self/fd");
    while (readdir(directory)) count++;
    closedir(directory);
    return count;
}

/* The descriptors that stay open if a server frees its connections during their pauses. */
static int abandon(void) {
    int before = descriptors(), sum = 0;
    printf("paused %d\n", start(JOBS, sign, &sum));
    for (int i = 0; i < JOBS; i++) ASYNC_WAIT_CTX_free(waits[i]);
    return descriptors() - before;
}

/* The child reuses the numbers of inherited descriptors, as a daemon may. They must outlive the provider. */
static int forked(int signs) {
    int status;
    if (fork() == 0) {
        for (int fd = 3; fd < 40; fd++) dup2(0, fd);
        int before = descriptors(), ok = !signs || sign(NULL);
        EVP_PKEY_free(key);
        X509_free(leaf);
        OPENSSL_cleanup();
        _exit(!ok || descriptors() != before);
    }
    return wait(&status) > 0 && status == 0 && sign(NULL);
}

int main(int count, char **words) {
    setbuf(stdout, NULL);
    BIO *file = BIO_new_file(words[1], "r");
    leaf = PEM_read_bio_X509(file, NULL, NULL, NULL);
    key = PEM_read_bio_PrivateKey(file, NULL, NULL, NULL);
    BIO_free(file);
    for (char **word = words + 2; key && *word; word++) {
        int figure = !strcmp(*word, "block")     ? sign(NULL)
                     : !strcmp(*word, "jobs")    ? run(JOBS, sign)
                     : !strcmp(*word, "stack")   ? run(1, measure)
                     : !strcmp(*word, "abandon") ? abandon()
                                                 : forked(0) + forked(1);
        printf("%s %d\n", *word, figure);
        ERR_print_errors_fp(stdout);
    }
    ERR_print_errors_fp(stdout);
    EVP_PKEY_free(key);
    X509_free(leaf);
    return 0;
}
