//! The flags of `snapshot restore` that describe the member, with the defaults and checks of
//! etcdutl.
//!
//! They result in a `Founder`: one of the initial members of the restored cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;

use kv_backup::Founder;
use kv_tls::address::Address;

use crate::exit::{Exit, Failure};

/// The name of a member without `--name`.
pub(super) const DEFAULT_NAME: &str = "default";
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// The member to create. As in etcdutl, no variable sets these flags: a node's `ETCD_…` variables
/// describe the old cluster.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct MemberFlags {
    /// Name of this member in --initial-cluster [default: default]
    #[arg(long)]
    name: Option<String>,
    /// All members of the new cluster, as name=peer-url pairs
    #[arg(long, value_name = "NAME=URL,…")]
    initial_cluster: Option<String>,
    /// Where other members reach this one: its URLs in --initial-cluster
    #[arg(long, value_name = "URLS")]
    initial_advertise_peer_urls: Option<String>,
    /// Distinguishes clusters with the same members and the same backup [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
}

impl MemberFlags {
    pub(super) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(DEFAULT_NAME)
    }

    /// Whether flags are given that mean nothing without `--initial-cluster`. This is not an error,
    /// because release 0.1.1 accepted it.
    pub(super) fn is_missing_initial_cluster(&self) -> bool {
        let dependent_flags = [
            &self.name,
            &self.initial_advertise_peer_urls,
            &self.initial_cluster_token,
        ];
        self.initial_cluster.is_none() && dependent_flags.into_iter().any(Option::is_some)
    }

    /// The member to bootstrap. `None` without `--initial-cluster`: the node's flags then decide.
    pub(super) fn bootstrap_member(&self) -> Result<Option<Founder>, Failure> {
        let Some(list) = &self.initial_cluster else {
            return Ok(None);
        };

        let members = parse_initial_cluster(list)?;
        let name = self.name();
        let listed_urls = members.get(name).ok_or_else(|| {
            invalid_flags_failure(
                format!("couldn't find local name {name:?} in the initial cluster configuration"),
                "list this member in --initial-cluster, and specify its name with --name",
            )
        })?;

        let advertise_flag = self.initial_advertise_peer_urls.clone();
        let advertise_flag = advertise_flag.unwrap_or_else(|| listed_urls.join(","));
        let advertised = advertise_flag
            .split(',')
            .map(|url| normalize_peer_url(url, "--initial-advertise-peer-urls"));
        let advertised = advertised.collect::<Result<Vec<_>, _>>()?;
        let are_same_urls = contains_all_urls(listed_urls, &advertised)
            && contains_all_urls(&advertised, listed_urls);
        if !are_same_urls {
            let listed_urls = listed_urls.join(",");
            return Err(invalid_flags_failure(
                format!(
                    "--initial-cluster has {name}={listed_urls}, but --initial-advertise-peer-urls is {advertise_flag}"
                ),
                "use the same URLs in both flags",
            ));
        }

        Ok(Some(Founder {
            name: name.to_owned(),
            members,
            token: self
                .initial_cluster_token
                .as_deref()
                .unwrap_or(DEFAULT_TOKEN)
                .to_owned(),
        }))
    }
}

/// Parses `--initial-cluster` into the peer URLs of each member, by name.
fn parse_initial_cluster(list: &str) -> Result<BTreeMap<String, Vec<String>>, Failure> {
    let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut urls = BTreeSet::new();
    for pair in list.split(',').filter(|pair| !pair.is_empty()) {
        let Some((name, url)) = pair.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            let message = format!("--initial-cluster: {pair:?} is not NAME=URL");
            return Err(invalid_flags_failure(
                message,
                "list the members as in n1=http://HOST1:2380,n2=http://HOST2:2380",
            ));
        };

        let url = normalize_peer_url(url, "--initial-cluster")?;
        if !urls.insert(url.clone()) {
            let message = format!("--initial-cluster has duplicate url {url}");
            return Err(invalid_flags_failure(
                message,
                "give each member its own address",
            ));
        }
        members.entry(name.to_owned()).or_default().push(url);
    }

    // The first log entry lists these URLs. It must be the same on all initial members, even if
    // their flags list the URLs in different orders.
    members.values_mut().for_each(|urls| urls.sort());
    Ok(members)
}

/// A URL in the form in which nodes compare them.
fn normalize_peer_url(url: &str, flag: &str) -> Result<String, Failure> {
    let address = url
        .parse::<Address>()
        .ok()
        .filter(|address| address.port.is_some());

    // `tls` is `None` if the URL has no scheme.
    match address.map(|address| (address.tls, address)) {
        Some((Some(true), address)) => Ok(format!("https://{address}")),
        Some((Some(false), address)) => Ok(format!("http://{address}")),
        _ => Err(invalid_flags_failure(
            format!("{flag}: {url:?} is not a peer URL"),
            "specify a scheme, a host and a port, as in http://HOST:2380",
        )),
    }
}

/// Whether `urls` contain all of `required`, where a host name also stands for its IP addresses.
fn contains_all_urls(urls: &[String], required: &[String]) -> bool {
    let resolve = |url: &String| -> BTreeSet<String> {
        let (scheme, address) = url.split_once("://").unwrap_or_default();
        let addresses = address.to_socket_addrs().into_iter().flatten();
        addresses
            .map(|address| format!("{scheme}://{address}"))
            .collect()
    };

    required.iter().all(|url| {
        urls.contains(url)
            || urls
                .iter()
                .any(|other| !resolve(url).is_disjoint(&resolve(other)))
    })
}

/// A failure with exit code 1, as in etcdutl, although other invalid flags give exit code 2.
fn invalid_flags_failure(message: String, hint: &str) -> Failure {
    Failure::new(Exit::Other, message, hint)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        member: MemberFlags,
    }

    fn parse_member(line: &str) -> Result<Option<Founder>, Failure> {
        let words = std::iter::once("restore").chain(line.split_whitespace());
        CommandLine::parse_from(words).member.bootstrap_member()
    }

    #[test]
    fn member_urls_are_taken_from_initial_cluster() {
        let line = "--name b --initial-advertise-peer-urls http://127.0.0.1:2 \
                    --initial-cluster a=https://a:2,b=http://localhost:2/,a=http://a:1";
        let members = [
            ("a", vec!["http://a:1", "https://a:2"]),
            ("b", vec!["http://localhost:2"]),
        ];
        let members = members.map(|(name, urls)| {
            (
                name.to_owned(),
                urls.into_iter().map(str::to_owned).collect(),
            )
        });
        let expected = Founder {
            name: "b".to_owned(),
            members: members.into(),
            token: "etcd-cluster".to_owned(),
        };

        assert_eq!(parse_member(line), Ok(Some(expected)));
        assert_eq!(parse_member(""), Ok(None));
        assert_eq!(parse_member("--initial-cluster-token t"), Ok(None));
    }

    #[test]
    fn flags_that_earlier_releases_accepted_still_restore() {
        assert_eq!(parse_member("--name m1"), Ok(None));
        let listed = parse_member("--name m1 --initial-cluster m1=http://a:1").unwrap();
        assert_eq!(listed.unwrap().members["m1"], ["http://a:1"]);
    }

    /// etcdutl 3.5.30 rejects each of these with exit code 1.
    #[test]
    fn inconsistent_flags_are_rejected() {
        for (line, expected) in [
            (
                "--name m1 --initial-cluster m2=http://a:1",
                "couldn't find local name \"m1\"",
            ),
            ("--initial-cluster=", "couldn't find local name \"default\""),
            (
                "--initial-cluster default=http://127.0.0.1:1 --initial-advertise-peer-urls http://127.0.0.1:2",
                "--initial-advertise-peer-urls is",
            ),
            (
                "--initial-cluster default=http://localhost:2380,b=http://localhost:2380",
                "duplicate url",
            ),
            (
                "--initial-cluster default=localhost:2380",
                "is not a peer URL",
            ),
        ] {
            let failure = parse_member(line).unwrap_err();
            assert!(
                failure.exit == Exit::Other && failure.message.contains(expected),
                "{line}: {failure:?}"
            );
        }
    }
}
