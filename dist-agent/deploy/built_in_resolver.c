/* Link this file into each program that contains glibc statically, as the Containerfile does.
 *
 * To look up a name, even a static glibc loads the modules that /etc/nsswitch.conf lists. These modules load the
 * machine's own glibc, and the program crashes if the two versions differ. So this file selects only the sources that
 * are built into glibc: the files in /etc, and DNS. The selection applies to all libraries in the program. */

#include <features.h>

#ifdef __GLIBC__
#if !__GLIBC_PREREQ(2, 34)
#error "a static program needs glibc 2.34 or newer, which has DNS built in: build on a newer distribution"
#endif

#include <nss.h>

/* Runs before `main`. With these arguments, the calls fail only if the process has no memory. */
__attribute__((constructor)) static void use_built_in_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
    /* If HOME is not set, Rust's standard library looks up the user. */
    __nss_configure_lookup("passwd", "files");
}
#endif
