//! Parses the announcement in a key below `services/`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::mvccpb::KeyValue;
use kv_tls::address::{Address, AddressError};

use super::fields::{AnnouncementFields, FieldsError, HealthPath, InvalidTimeout, parse_timeout};
use crate::request::route_path::{InvalidPath, Path};
use crate::upstream::protocol::Protocol;
use crate::upstream::seed::Seed;

/// The prefix of the keys of all services.
pub(crate) const SERVICES_PREFIX: &str = "services/";
/// Maximum number of paths in one announcement or reservation.
const PATHS_MAX: usize = 1 << 14;
/// Default ports of announced addresses.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// The `create_revision` of an announcement that is retained after its expiry.
pub(super) const EXPIRED_REVISION: i64 = i64::MAX;

/// An instance of a service, or a reservation of paths for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ParsedAnnouncement {
    /// The name of the service.
    pub service: String,
    /// Address of the instance. `None` for a reservation.
    pub seed: Option<Seed>,
    /// Paths under which clients reach the service, sorted and without duplicates.
    pub paths: Vec<Path>,
    /// How long the service may take to respond. `None` if this key sets no timeout.
    pub response_timeout: Option<Duration>,
    /// How long the service may pause in the body of a response.
    pub idle_timeout: Option<Duration>,
    /// How long a health check may take.
    pub check_timeout: Option<Duration>,
    /// The revision at which it was announced.
    pub create_revision: i64,
    /// For each path that the service had claimed before, the revision at which it began to.
    claimed_at: BTreeMap<Path, i64>,
    /// The ID of its key's lease; 0 if there is none.
    pub lease: i64,
    /// The display name: the field `name`, or else `host`.
    pub name: Option<String>,
    /// The path of its health check. `None` for the default check of its protocol.
    pub health: Option<HealthPath>,
    /// The protocol that the instance speaks.
    pub protocol: Protocol,
    /// A message for each field that has no effect.
    pub warnings: Vec<String>,
}

impl ParsedAnnouncement {
    /// Whether this is the key `services/NAME`, which only reserves paths and has no address.
    #[must_use]
    pub(crate) fn is_reservation(&self) -> bool {
        self.seed.is_none()
    }

    /// Whether its key has a lease, which means that a program maintains it.
    #[must_use]
    pub(crate) fn has_lease(&self) -> bool {
        self.lease != 0
    }

    /// Whether it is retained although its lease has expired.
    #[must_use]
    pub(crate) fn has_expired(&self) -> bool {
        self.create_revision == EXPIRED_REVISION
    }

    /// The revision since which its service has claimed a path. The instance of an expired
    /// announcement may be dead, so its claim ranks last.
    #[must_use]
    pub(crate) fn claim_revision(&self, path: &Path) -> i64 {
        let inherited = self.claimed_at.get(path).filter(|_| !self.has_expired());
        inherited.map_or(self.create_revision, |revision| {
            self.create_revision.min(*revision)
        })
    }
}

/// Why a key does not describe an instance.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error(
        "the key does not have the form services/NAME/INSTANCE, with letters, digits, '-', '.' and '_' in NAME"
    )]
    Key,
    #[error(transparent)]
    Fields(#[from] FieldsError),
    #[error("the address is missing")]
    NoAddress,
    #[error("an address is allowed only below services/NAME/")]
    AddressInReservation,
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Path(#[from] InvalidPath),
    #[error("there are more paths than the limit of {PATHS_MAX}")]
    TooManyPaths,
    #[error(transparent)]
    Timeout(#[from] InvalidTimeout),
}

/// Whether this is a valid name for a service.
#[must_use]
pub(crate) fn is_service_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// The service that a key belongs to, if it names a valid one.
pub(super) fn service_name_from_key(key: &str) -> Option<&str> {
    key.strip_prefix(SERVICES_PREFIX)?
        .split('/')
        .next()
        .filter(|name| is_service_name(name))
}

/// Parses the key and value of an announcement or a reservation.
pub(crate) fn parse_announcement(kv: &KeyValue) -> Result<ParsedAnnouncement, ParseError> {
    let key = std::str::from_utf8(&kv.key).map_err(|_| ParseError::Key)?;
    let service = service_name_from_key(key).ok_or(ParseError::Key)?;
    // The key of a reservation ends with the name of the service.
    let is_instance = key.len() > SERVICES_PREFIX.len() + service.len();

    let fields = AnnouncementFields::parse(&kv.value)?;
    let seed = match (is_instance, fields.address) {
        (true, Some(address)) => Some(parse_address(&address)?),
        (true, None) => return Err(ParseError::NoAddress),
        (false, Some(_)) => return Err(ParseError::AddressInReservation),
        (false, None) => None,
    };

    Ok(ParsedAnnouncement {
        service: service.to_owned(),
        seed,
        paths: parse_paths(&fields.paths)?,
        response_timeout: fields
            .timeout
            .map(|timeout| parse_timeout(&timeout))
            .transpose()?,
        idle_timeout: fields.idle_timeout,
        check_timeout: fields.check_timeout,
        create_revision: kv.create_revision,
        claimed_at: fields.claimed_at,
        lease: kv.lease,
        name: fields.name,
        health: fields.health,
        protocol: fields.protocol,
        warnings: fields.warnings,
    })
}

fn parse_paths(texts: &[String]) -> Result<Vec<Path>, ParseError> {
    if texts.len() > PATHS_MAX {
        return Err(ParseError::TooManyPaths);
    }

    let paths: BTreeSet<Path> = texts
        .iter()
        .map(|text| text.parse())
        .collect::<Result<_, _>>()?;
    Ok(paths.into_iter().collect())
}

fn parse_address(address: &str) -> Result<Seed, AddressError> {
    let is_tls = address.parse::<Address>()?.tls == Some(true);
    let default_port = if is_tls { HTTPS_PORT } else { HTTP_PORT };
    Seed::parse(address, default_port)
}
