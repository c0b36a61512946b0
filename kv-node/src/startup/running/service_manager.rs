//! Tells systemd that the node is up (`Type=notify`) and still works (`WatchdogSec=`). Does nothing
//! elsewhere.

use std::{
    ffi::OsStr,
    io,
    os::unix::net::{SocketAddr, UnixDatagram},
};

use sd_notify::NotifyState;

use crate::node::Node;

/// Reports that the node is ready, and then pings systemd's watchdog until Raft stops.
pub(super) async fn report_health(node: Node) {
    notify(NotifyState::Ready);
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else {
        return;
    };

    // Only the check `running`, which fails when Raft has stopped, ends the reports. Other failed
    // checks, such as a missing leader, must not make systemd kill the node.
    let mut interval = tokio::time::interval(watchdog_timeout / 2);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while node
        .checks()
        .iter()
        .all(|check| check.name != "running" || check.failure.is_none())
    {
        notify(NotifyState::Watchdog);
        interval.tick().await;
    }
}

/// Reports that the process works, although the node is not up at the moment.
pub(super) fn ping_watchdog() {
    notify(NotifyState::Watchdog);
}

fn notify(state: NotifyState<'_>) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else {
        return;
    };

    if let Err(error) = send_state(&socket, state) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Replaces `sd_notify::notify`, which supports only sockets with a path.
fn send_state(socket: &OsStr, state: NotifyState<'_>) -> io::Result<()> {
    let destination = socket_address(socket)?;
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &destination)?;
    Ok(())
}

/// The socket with this path or, after `@`, with this abstract name.
fn socket_address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
