//! Maps paths to gRPC methods.

use std::{collections::BTreeMap, sync::LazyLock};

use kv_proto::Method;
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Created once, because decoding the descriptors takes milliseconds.
pub(super) static ROUTES: LazyLock<Routes> = LazyLock::new(Routes::new);

/// The methods by path, with the descriptors of their messages.
pub(super) struct Routes {
    by_path: BTreeMap<&'static str, MethodDescriptor>,
}

impl Routes {
    fn new() -> Routes {
        let pool = DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET)
            .expect("the generated descriptors are valid");

        let mut routes = BTreeMap::new();
        for method in Method::ALL {
            let service = pool.get_service_by_name(method.service());
            let service = service.expect("every method belongs to a service");
            let descriptor = service
                .methods()
                .find(|candidate| candidate.name() == method.name());
            let descriptor = descriptor.unwrap_or_else(|| panic!("{service:?} has no {method:?}"));

            for path in method.gateway_paths() {
                let previous = routes.insert(*path, descriptor.clone());
                assert!(previous.is_none(), "{path} belongs to two methods");
            }
        }
        Routes { by_path: routes }
    }

    /// All methods, in the order of their paths.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn all(&self) -> impl Iterator<Item = &MethodDescriptor> {
        self.by_path.values()
    }

    /// The method at a path, which is given without the prefix `/v3/` or `/v3beta/`.
    pub(super) fn get(&self, path: &str) -> Option<&MethodDescriptor> {
        self.by_path.get(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_path() {
        let routes = &*ROUTES;
        let pool = routes.by_path["kv/range"].parent_pool().clone();
        let unrouted: Vec<String> = pool
            .services()
            .filter(|service| service.package_name() != "quorate.peer.v1")
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .filter(|method| !routes.by_path.values().any(|routed| routed == method))
            .map(|method| method.full_name().to_owned())
            .collect();

        // etcd has no path for it either.
        assert_eq!(unrouted, ["etcdserverpb.KV.RangeStream"]);
    }
}
