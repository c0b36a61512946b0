//! Finds servers through DNS, as `--discovery-srv` of etcd and etcdctl does.
//!
//! A domain lists them in SRV records (RFC 2782), each with a host and a port. For a service such
//! as `etcd-server`, those that use TLS are listed under `_etcd-server-ssl._tcp`, others under
//! `_etcd-server._tcp`.

use std::{
    io::{Error, ErrorKind, Result},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE, rdata::RData};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

/// The system's settings for DNS.
const RESOLV_CONF_PATH: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// How long a server may take to respond, as in the resolver of the C library.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response over UDP that is not truncated.
const UDP_RESPONSE_BYTES_MAX: usize = 512;

/// The URLs that a domain lists for a service. `suffix` is etcd's `--discovery-srv-name`, which
/// tells several clusters of a domain apart.
///
/// # Errors
/// When no server responds.
pub async fn srv_urls(service: &str, domain: &str, suffix: &str) -> Result<Vec<String>> {
    let resolv_conf = tokio::fs::read_to_string(RESOLV_CONF_PATH)
        .await
        .unwrap_or_default();
    lookup_urls(&parse_name_servers(&resolv_conf), service, domain, suffix).await
}

/// The servers in the system's settings; this machine if there are none.
fn parse_name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let addresses = resolv_conf.lines().filter_map(|line| {
        line.trim()
            .strip_prefix("nameserver")?
            .trim()
            .parse::<IpAddr>()
            .ok()
    });
    let mut servers: Vec<_> = addresses
        .map(|address| SocketAddr::new(address, DNS_PORT))
        .collect();

    if servers.is_empty() {
        servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DNS_PORT));
    }
    servers
}

async fn lookup_urls(
    servers: &[SocketAddr],
    service: &str,
    domain: &str,
    suffix: &str,
) -> Result<Vec<String>> {
    let suffix = match suffix {
        "" => String::new(),
        suffix => format!("-{suffix}"),
    };

    let mut urls = Vec::new();
    let mut last_error = None;
    for (scheme, tls_suffix) in [("https", "-ssl"), ("http", "")] {
        let name = format!(
            "_{service}{tls_suffix}{suffix}._tcp.{}",
            domain.trim_end_matches('.')
        );
        match query_servers(servers, &name).await {
            Ok(targets) => urls.extend(
                targets
                    .into_iter()
                    .map(|target| format!("{scheme}://{target}")),
            ),
            Err(error) => last_error = Some(error),
        }
    }

    // Some servers refuse names that they do not know, and one of the two usually does not exist.
    if let Some(error) = last_error
        && urls.is_empty()
    {
        return Err(error);
    }

    urls.sort();
    urls.dedup();
    Ok(urls)
}

/// Looks up the hosts and ports for a name, trying each server in turn until one responds.
async fn query_servers(servers: &[SocketAddr], name: &str) -> Result<Vec<String>> {
    let mut last_error = None;
    for server in servers {
        let result = timeout(QUERY_TIMEOUT, query_server(*server, name)).await;
        match result.unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "no response"))) {
            Ok(targets) => return Ok(targets),
            Err(error) => {
                last_error = Some(Error::new(
                    error.kind(),
                    format!("DNS server {server}: {error}"),
                ))
            }
        }
    }
    Err(last_error.unwrap_or_else(|| Error::other("there is no DNS server")))
}

async fn query_server(server: SocketAddr, name: &str) -> Result<Vec<String>> {
    let mut query = Packet::new_query(rand::random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(Error::other)?;
    let kind = QTYPE::TYPE(TYPE::SRV);
    let class = CLASS::IN.into();
    let unicast_response = false;
    query
        .questions
        .push(Question::new(name, kind, class, unicast_response));
    let bytes = query.build_bytes_vec().map_err(Error::other)?;

    let response = exchange_udp(server, &bytes).await?;
    let packet = Packet::parse(&response).map_err(Error::other)?;
    // A response that is too large for UDP is truncated, and must be requested again over TCP.
    if !packet.has_flags(PacketFlag::TRUNCATION) {
        return srv_targets(&packet);
    }
    let response = exchange_tcp(server, &bytes).await?;
    srv_targets(&Packet::parse(&response).map_err(Error::other)?)
}

async fn exchange_udp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let unspecified_ip: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((unspecified_ip, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut response = vec![0; UDP_RESPONSE_BYTES_MAX];
    loop {
        let length = socket.recv(&mut response).await?;
        // The first two bytes are the ID of the query. A response with another ID may be forged,
        // and is ignored.
        if response[..length].starts_with(&query[..2]) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

/// Sends a query over TCP, where each message is preceded by its length, and returns the response.
async fn exchange_tcp(server: SocketAddr, query: &[u8]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), query].concat())
        .await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// The `host:port` of each SRV record in a response.
fn srv_targets(response: &Packet<'_>) -> Result<Vec<String>> {
    match response.rcode() {
        // `NameError` means that the name does not exist, which gives an empty list.
        RCODE::NoError | RCODE::NameError => {}
        code => return Err(Error::other(format!("{code:?}"))),
    }

    let targets = response
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            // The target "." says that the domain has no such service.
            RData::SRV(srv) if !srv.target.get_labels().is_empty() => {
                Some(format!("{}:{}", srv.target, srv.port))
            }
            _ => None,
        });
    Ok(targets.collect())
}

#[cfg(test)]
mod tests {
    use simple_dns::{ResourceRecord, rdata::SRV};
    use tokio::net::TcpListener;

    use super::*;

    /// The response of a server that lists two members without TLS.
    fn build_response(query: &[u8], is_truncated: bool) -> Vec<u8> {
        let query = Packet::parse(query).unwrap();
        let mut response = Packet::new_reply(query.id());
        let name = query.questions[0].qname.to_string();
        response.questions = query.questions;

        match name.as_str() {
            _ if is_truncated => response.set_flags(PacketFlag::TRUNCATION),
            "_etcd-server._tcp.example.com" => {
                for target in ["b.example.com", "a.example.com"] {
                    let srv = SRV {
                        priority: 0,
                        weight: 0,
                        port: 2380,
                        target: Name::new_unchecked(target),
                    };
                    let name = Name::new_unchecked("_etcd-server._tcp.example.com");
                    let ttl_seconds = 60;
                    let record = ResourceRecord::new(name, CLASS::IN, ttl_seconds, RData::SRV(srv));
                    response.answers.push(record);
                }
            }
            _ if name.contains("-ssl") => *response.rcode_mut() = RCODE::Refused,
            _ => *response.rcode_mut() = RCODE::NameError,
        }
        response.build_bytes_vec().unwrap()
    }

    /// Binds one port for both protocols. The kernel chooses a port that is free for TCP, but it
    /// may be in use for UDP.
    async fn bind_tcp_and_udp() -> (TcpListener, UdpSocket) {
        loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            match UdpSocket::bind(tcp.local_addr().unwrap()).await {
                Ok(udp) => return (tcp, udp),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
            }
        }
    }

    /// Responds over UDP and TCP on the same port.
    async fn start_dns_server(truncate_udp: bool) -> SocketAddr {
        let (tcp, udp) = bind_tcp_and_udp().await;
        let address = tcp.local_addr().unwrap();

        tokio::spawn(async move {
            let mut query = [0; UDP_RESPONSE_BYTES_MAX];
            loop {
                let (length, client) = udp.recv_from(&mut query).await.unwrap();
                // First send a forged response with the wrong query ID.
                udp.send_to(&[!query[0], query[1], 0, 0], client)
                    .await
                    .unwrap();
                let response = build_response(&query[..length], truncate_udp);
                udp.send_to(&response, client).await.unwrap();
            }
        });

        tokio::spawn(async move {
            loop {
                let (mut client, _) = tcp.accept().await.unwrap();
                let mut query = vec![0; client.read_u16().await.unwrap().into()];
                client.read_exact(&mut query).await.unwrap();
                let is_truncated = false;
                let response = build_response(&query, is_truncated);
                client.write_u16(response.len() as u16).await.unwrap();
                client.write_all(&response).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn members_are_found_by_their_records() {
        let members = ["http://a.example.com:2380", "http://b.example.com:2380"];
        for truncate_udp in [false, true] {
            let server = start_dns_server(truncate_udp).await;
            assert_eq!(
                lookup_urls(&[server], "etcd-server", "example.com.", "")
                    .await
                    .unwrap(),
                members
            );

            let error = lookup_urls(&[server], "etcd-server", "example.com", "other")
                .await
                .unwrap_err();
            assert!(error.to_string().ends_with("Refused"), "{error}");
        }
    }

    #[tokio::test]
    async fn lookup_falls_back_to_the_next_server() {
        // A UDP socket that is connected to itself refuses datagrams from all other addresses.
        let refusing_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let dead_server = refusing_socket.local_addr().unwrap();
        refusing_socket.connect(dead_server).await.unwrap();
        let truncate_udp = false;
        let servers = [dead_server, start_dns_server(truncate_udp).await];

        assert_eq!(
            lookup_urls(&servers, "etcd-server", "example.com", "")
                .await
                .unwrap()
                .len(),
            2
        );

        let error = lookup_urls(&[dead_server], "etcd-server", "example.com", "")
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(&format!("DNS server {dead_server}: ")),
            "{error}"
        );
    }

    #[test]
    fn name_servers_are_read_from_resolv_conf() {
        let resolv_conf =
            "# local\nsearch example.com\nnameserver 10.0.0.1\nnameserver  ::1\noptions rotate\n";
        assert_eq!(
            parse_name_servers(resolv_conf),
            ["10.0.0.1:53".parse().unwrap(), "[::1]:53".parse().unwrap()]
        );
        assert_eq!(parse_name_servers(""), ["127.0.0.1:53".parse().unwrap()]);
    }
}
