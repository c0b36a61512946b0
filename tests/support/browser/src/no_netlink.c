// Keeps Chromium from watching the addresses of this machine. Whenever one changes, as it does when a container starts, Chromium
// fails the requests that wait for a connection with ERR_NETWORK_CHANGED, even those to 127.0.0.1. It has no flag for that.

#include <errno.h>
#include <linux/netlink.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int socket(int domain, int type, int protocol) {
    if (domain == AF_NETLINK && protocol == NETLINK_ROUTE) {
        errno = EAFNOSUPPORT;
        return -1;
    }
    return (int)syscall(SYS_socket, domain, type, protocol);
}
