//! The release of etcd that this API corresponds to.

/// The version of etcd whose API this is. Clients derive features from it (Kubernetes requests watch progress from
/// 3.5.13 on, and kubeadm demands 3.5.24), and its parts must be plain numbers. Raise it only after matching what etcd's change
/// log lists for clients.
pub(crate) const ETCD_VERSION: &str = "3.5.33";
/// The cluster version in etcd's sense: without the patch level.
pub(super) const ETCD_CLUSTER_VERSION: &str = "3.5.0";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_plain_numbers() {
        for version in [ETCD_VERSION, ETCD_CLUSTER_VERSION] {
            let parts: Vec<u32> = version.split('.').map(|part| part.parse().unwrap()).collect();
            assert_eq!(parts.len(), 3);
        }
        let patch: u32 = ETCD_VERSION.rsplit('.').next().unwrap().parse().unwrap();
        assert!(ETCD_VERSION.starts_with("3.5.") && patch >= 24);
    }
}
