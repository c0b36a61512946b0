//! The gRPC service of `payments`, called through the balancer as payments.proto describes it.

use http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use crate::shop::{Customer, Shop};

/// Returns `is_approved`. prost encodes a string or a bool as a message with this one field.
pub(crate) async fn pay(shop: &Shop, customer: &Customer, order_id: &str) -> Result<bool, Code> {
    let mut request = Request::new(order_id.to_owned());
    let token = format!("Bearer {}", customer.access_token).parse().unwrap();
    request.metadata_mut().insert("authorization", token);

    let channel = Endpoint::from_shared(shop.url.clone())
        .unwrap()
        .connect_lazy();
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/shop.Payments/Pay");
    let response = grpc.unary(request, path, ProstCodec::default()).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| status.code())
}

pub(crate) async fn check_pay(shop: &Shop, ada: &Customer, someone_else: &Customer) {
    // The provider declines more than €1000.
    for (product, quantity, is_approved) in [("merino-socks", 1, true), ("rain-jacket", 8, false)] {
        let id = shop.place_order(ada, product, quantity).await;
        for _ in 0..2 {
            assert_eq!(pay(shop, ada, &id).await, Ok(is_approved));
        }
        assert_eq!(pay(shop, someone_else, &id).await, Err(Code::NotFound));
    }

    let anonymous = Customer::default();
    assert_eq!(
        pay(shop, &anonymous, "any").await,
        Err(Code::Unauthenticated)
    );
    assert_eq!(
        pay(shop, ada, &"x".repeat(2000)).await,
        Err(Code::OutOfRange)
    );
}
