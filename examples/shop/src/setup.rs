//! Prepares the store for the shop: users and their permissions, public paths, a member of staff,
//! and sample goods.
//!
//! The setup is idempotent: another run reserves the same paths, grants the permissions that a
//! newer release needs, and leaves all other existing data unchanged.
//!
//! The last step of the setup enables authentication. So it needs no login itself, and a service
//! that can log in knows that everything is prepared.
//!
//! Services wait for that step. If they started earlier, they would all have to log in at once
//! before their leases expire. Nodes check passwords one at a time and at a low priority, so some
//! leases would expire first.

use std::path::Path;

use example_service::{Args, Rights, Setup, new_id};
use futures::future::try_join_all;
use kv_client::{Client, DocumentError};

use crate::accounts::{Account, accounts, hash_password};
use crate::documents::{products, stock};
use crate::payments::grpc;
use crate::rules::goods::{Product, Stock, product_id_from_name};
use crate::rules::money::Cents;

/// `shop/keys/` and `shop/private-keys/` hold the key pair that signs access tokens. Everything
/// below a path is reserved too: otherwise any service could claim `/account/login` and get the
/// customers' passwords.
const SERVICES: &[Rights] = &[
    Rights {
        service: "storefront",
        reads: &["shop/products/", "shop/stock/", "shop/keys/"],
        writes: &[],
        paths: &["/"],
    },
    Rights {
        service: "admin",
        reads: &["shop/products/", "shop/stock/", "shop/keys/"],
        writes: &[],
        paths: &["/admin"],
    },
    Rights {
        service: "catalogue",
        reads: &["shop/products/", "shop/stock/"],
        writes: &[],
        paths: &["/products"],
    },
    Rights {
        service: "catalogue-admin",
        reads: &["shop/keys/"],
        writes: &["shop/products/", "shop/stock/"],
        paths: &["/admin/products"],
    },
    Rights {
        service: "accounts",
        reads: &[],
        writes: &[
            "shop/users/",
            "shop/addresses/",
            "shop/sessions/",
            "shop/keys/",
            "shop/private-keys/",
        ],
        paths: &["/register", "/login", "/refresh", "/logout", "/profile"],
    },
    Rights {
        service: "orders",
        reads: &["shop/products/", "shop/addresses/", "shop/keys/"],
        writes: &[
            "shop/stock/",
            "shop/orders/",
            "shop/order-status/",
            "shop/tasks/",
        ],
        paths: &["/orders", "/staff/orders"],
    },
    Rights {
        service: "payments",
        reads: &["shop/keys/"],
        writes: &["shop/order-status/", "shop/tasks/", "shop/payments-leader/"],
        paths: &[grpc::SERVICE_PATH],
    },
];

/// Name, category, price in cents, picture, pieces and description of the sample goods.
#[rustfmt::skip]
const SAMPLE_GOODS: [(&str, &str, u64, &str, u32, &str); 12] = [
    ("Linen shirt", "Tops", 3990, "shirt", 40, "Light and airy, for hot days."),
    ("Oxford shirt", "Tops", 4590, "shirt", 25, "Sturdy cotton with a button-down collar."),
    ("Work jacket", "Jackets", 11900, "jacket", 12, "Heavy cotton twill with four pockets."),
    ("Rain jacket", "Jackets", 14900, "jacket", 8, "Waterproof, with taped seams and a hood."),
    ("Canvas trousers", "Trousers", 6990, "trousers", 30, "A straight cut that softens with wear."),
    ("Wool trousers", "Trousers", 9990, "trousers", 15, "Warm flannel with a pressed crease."),
    ("Summer dress", "Dresses", 7990, "dress", 20, "Knee-length, in soft cotton."),
    ("Straw hat", "Accessories", 2990, "hat", 50, "A wide brim against the sun."),
    ("Silk scarf", "Accessories", 3490, "scarf", 35, "Printed silk with rolled edges."),
    ("Merino socks", "Accessories", 1290, "socks", 200, "Fine wool that does not itch."),
    ("Leather shoes", "Shoes", 12900, "shoes", 10, "Welted, so that they can be resoled."),
    ("Canvas shoes", "Shoes", 5900, "shoes", 24, "Washable, with rubber soles."),
];

/// Runs the setup.
pub(crate) async fn run(args: &Args) -> anyhow::Result<()> {
    let secrets = Setup::secrets_folder(args)?;
    let staff_password = Setup::password(secrets, "staff")?;
    let setup = Setup::begin(args, SERVICES).await?;

    // Once there are staff, the goods are theirs: a product that they have removed must stay away.
    if accounts(&setup.store).get("staff").await?.is_none() {
        add_goods(&setup.store).await?;
        add_staff(&setup.store, &staff_password).await?;
    }
    setup.finish().await?;

    tracing::info!(
        "the shop is ready; staff log in as \"staff\" with the password in {}/staff",
        secrets.display()
    );
    Ok(())
}

/// Creates the passwords of all users, unless they exist.
pub(crate) fn write_passwords(secrets: &Path) -> anyhow::Result<()> {
    Setup::write_passwords(secrets, SERVICES)?;
    Setup::password(secrets, "staff").map(drop)
}

async fn add_staff(store: &Client, password: &str) -> anyhow::Result<()> {
    let staff = Account {
        user_id: new_id(),
        email: "staff@example.com".to_owned(),
        // The password file may start with a byte order mark, which staff cannot type.
        password_hash: hash_password(password.trim_start_matches('\u{feff}'))?,
        is_staff: true,
    };

    match accounts(store).create("staff", staff).await {
        Err(DocumentError::Exists(_)) => Ok(()),
        created => Ok(created.map(drop)?),
    }
}

async fn add_goods(store: &Client) -> anyhow::Result<()> {
    let products = products(store);
    let stocks = stock(store);
    let mut writes = Vec::new();
    for (name, category, price, picture, quantity, description) in SAMPLE_GOODS {
        let product = Product {
            name: name.to_owned(),
            category: category.to_owned(),
            price: Cents(price),
            picture: format!("/pictures/{picture}.svg"),
            description: description.to_owned(),
            image_url: String::new(),
        };

        let id = product_id_from_name(name);
        let changes = vec![
            products.put(&id, &product)?,
            stocks.put(&id, &Stock::new(quantity))?,
        ];
        writes.push(store.change_if(vec![products.absent(&id)], changes));
    }

    try_join_all(writes).await?;
    Ok(())
}
