/* A module for nsswitch.conf that knows one host and every user. As real modules kill a static program, this one kills
   all but getent. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netdb.h>
#include <nss.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>

__attribute__((constructor)) static void loaded(void) {
    if (strcmp(program_invocation_short_name, "getent")) abort();
}

enum nss_status _nss_test_gethostbyname2_r(const char *name, int family, struct hostent *host, char *room, size_t size,
                                           int *error, int *host_error) {
    static char loopback[] = {127, 0, 0, 1}, *addresses[] = {loopback, NULL};
    if (family != AF_INET || strcmp(name, "peer.test")) {
        *host_error = HOST_NOT_FOUND;
        return NSS_STATUS_NOTFOUND;
    }
    *host = (struct hostent){"peer.test", addresses + 1, AF_INET, sizeof loopback, addresses};
    return NSS_STATUS_SUCCESS;
}

enum nss_status _nss_test_getpwuid_r(uid_t uid, struct passwd *user, char *room, size_t size, int *error) {
    *user = (struct passwd){"ada", "x", uid, uid, "", getenv("HOME_OF_ACCOUNT"), "/bin/sh"};
    return NSS_STATUS_SUCCESS;
}
