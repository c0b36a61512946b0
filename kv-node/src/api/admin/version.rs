//! The release of etcd that a node presents itself as.

use axum::{Json, response::IntoResponse};
use serde_json::json;

/// A release of etcd. Clients derive features from it: Kubernetes requests watch progress from
/// 3.5.13 on, and kubeadm demands 3.5.24.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum EtcdVersion {
    /// Report 3.5.33
    #[value(name = "3.5", alias = "3.5.33")]
    Earlier,
    /// Report 3.7.1
    #[default]
    #[value(name = "3.7", alias = "3.7.1")]
    Current,
}

impl EtcdVersion {
    /// The reported server version, whose parts must be plain numbers. Raise it only after matching
    /// what etcd's change log lists for clients.
    pub(crate) fn server_version(self) -> &'static str {
        match self {
            EtcdVersion::Earlier => "3.5.33",
            EtcdVersion::Current => "3.7.1",
        }
    }

    pub(in crate::api) fn major_minor(self) -> &'static str {
        let (major_minor, _patch) = self
            .server_version()
            .rsplit_once('.')
            .expect("a version has three parts");
        major_minor
    }

    /// The version of the cluster and of its storage, which etcd gives with patch level 0.
    pub(in crate::api) fn cluster_version(self) -> String {
        format!("{}.0", self.major_minor())
    }

    /// The response of `/version`.
    pub(in crate::api) fn version_response(self) -> impl IntoResponse {
        Json(json!({
            "etcdserver": self.server_version(),
            "etcdcluster": self.cluster_version(),
            "storage": self.cluster_version(),
            "quorate": env!("CARGO_PKG_VERSION"),
        }))
    }
}

/// The etcd version and feature gates that a node reports.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EtcdProfile {
    pub(crate) version: EtcdVersion,
    /// etcd's feature `InitialCorruptCheck`.
    pub(crate) initial_corrupt_check: bool,
}

/// `/version` for the peer port, where etcd has it too.
pub(crate) fn version_route(version: EtcdVersion) -> axum::Router {
    axum::Router::new().route(
        "/version",
        axum::routing::get(async move || version.version_response()),
    )
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn versions_are_plain_numbers_that_kubeadm_accepts() {
        let ignore_case = false;
        for version in EtcdVersion::value_variants() {
            let parts = version.server_version().split('.');
            let parts: Vec<u32> = parts.map(|part| part.parse().unwrap()).collect();
            assert!(parts.len() == 3 && parts >= vec![3, 5, 24], "{parts:?}");
            assert_eq!(
                EtcdVersion::from_str(version.major_minor(), ignore_case),
                Ok(*version)
            );
            assert_eq!(
                EtcdVersion::from_str(version.server_version(), ignore_case),
                Ok(*version)
            );
        }
    }
}
