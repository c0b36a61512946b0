//! Searching for products, and changing them.

use serde_json::{Value, json};

use crate::shop::{ANONYMOUS, Shop};

const EMPTY_CART: &str = "";

pub(crate) async fn check_search(shop: &Shop) {
    for (query, expected) in [
        ("q=canvas", &["canvas-shoes", "canvas-trousers"][..]),
        ("q=+SHOES++Canvas+", &["canvas-shoes"]),
        ("q=waterproof", &["rain-jacket"]),
        ("category=Shoes", &["canvas-shoes", "leather-shoes"]),
        ("q=cotton&category=+tops", &["oxford-shirt"]),
        ("q=&category=Dresses", &["summer-dress"]),
        ("category=Shoe", &[]),
        ("q=.*", &[]),
    ] {
        let (status, listing) = shop
            .get(&format!("/products?{query}"), ANONYMOUS)
            .await
            .unwrap();
        let products = listing["products"].as_array().unwrap().iter();
        let ids: Vec<&str> = products
            .map(|product| product["product_id"].as_str().unwrap())
            .collect();
        assert_eq!((status, &ids[..]), (200, expected), "{query}");
    }

    // A search may have up to 200 characters.
    let too_long = format!("/products?q={}", "x".repeat(201));
    let (status, problem) = shop.get(&too_long, ANONYMOUS).await.unwrap();
    assert_eq!((status, &problem["field"]), (422, &json!("q")));
}

/// An update changes only the fields that it names, whether it is sent through the API or through
/// one of the three forms of the staff page.
pub(crate) async fn check_updates_keep_omitted_fields(shop: &Shop) {
    let staff = shop.log_in("staff", &shop.password("staff")).await;
    let (_, mut scarf) = shop.get("/products/silk-scarf", ANONYMOUS).await.unwrap();
    // Applies `changed` to the expected product, and waits until the catalogue shows exactly that.
    let mut expect_changes = async |changed: Value| {
        let changed = changed.as_object().unwrap().clone();
        scarf.as_object_mut().unwrap().extend(changed);
        shop.poll_until("/products/silk-scarf", ANONYMOUS, |current| {
            *current == scarf
        })
        .await;
    };

    let url = "https://example.com/scarf.jpg?w=1&h=2";
    let update = json!({"name": "Silk scarf", "image_url": url});
    let (status, saved) = shop
        .post("/admin/products", Some(&staff), update)
        .await
        .unwrap();
    assert_eq!(status, 200, "{saved}");
    expect_changes(json!({"image_url": url})).await;

    for (form, changed) in [
        // The form "Add or update" ignores empty fields.
        (
            "category=&price=30&quantity=&picture=&image_url=&description=",
            json!({"price": 30.0}),
        ),
        // The form in a row of the product list. It also sends the values that the page showed, as
        // `expected_*`, so that concurrent changes are detected.
        (
            "price=30&quantity=7&expected_price=30&expected_quantity=35",
            json!({"quantity": 7}),
        ),
        // In the form "Edit", an empty image URL removes the image, so the picture is shown again.
        (
            "is_edit=true&category=Scarves&picture=/pictures/scarf.svg&image_url=&description=Red%0D%0Asilk",
            json!({"category": "Scarves", "image_url": "/pictures/scarf.svg", "description": "Red\nsilk"}),
        ),
    ] {
        let form = format!("name=Silk+scarf&{form}");
        assert_eq!(
            shop.submit_form("/admin", &staff, EMPTY_CART, &form)
                .await
                .status(),
            200,
            "{form}"
        );
        expect_changes(changed).await;
    }
}
