//! The rules of the shop, as functions that send no request and do not use the store.

pub(crate) mod address;
pub(crate) mod goods;
pub(crate) mod money;
pub(crate) mod order;
pub(crate) mod product_update;
