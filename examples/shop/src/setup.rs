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

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use example_service::{Args, new_id, new_secret, read_password, retry};
use futures::future::try_join_all;
use kv_client::proto::authpb::{Permission, permission::Type};
use kv_client::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use kv_client::{Client, Config, Credentials, DocumentError, Documents, Error, prefix_end};
use kv_process::private;

use crate::accounts::{Account, accounts, hash_password};
use crate::documents::{products, stock};
use crate::payments::grpc;
use crate::rules::goods::{Product, Stock, product_id_from_name};
use crate::rules::money::Cents;

/// The longest that the store may take to start.
const STORE_STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest that a request may take. A node hashes one password at a time, with a low priority:
/// on a busy machine, the usual timeout would end requests that are about to succeed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// (service, read-only collections, read-write collections). The collection `orders` is the key
/// prefix `shop/orders/`. `keys` and `private-keys` hold the key pair that signs access tokens.
const SERVICE_PERMISSIONS: [(&str, &[&str], &[&str]); 7] = [
    ("storefront", &["products", "stock", "keys"], &[]),
    ("admin", &["products", "stock", "keys"], &[]),
    ("catalogue", &["products", "stock"], &[]),
    ("catalogue-admin", &["keys"], &["products", "stock"]),
    (
        "accounts",
        &[],
        &["users", "addresses", "sessions", "keys", "private-keys"],
    ),
    (
        "orders",
        &["products", "addresses", "keys"],
        &["stock", "orders", "order-status", "tasks"],
    ),
    (
        "payments",
        &["keys"],
        &["order-status", "tasks", "payments-leader"],
    ),
];

/// The public paths of each service. They are reserved, and so is everything below them: otherwise
/// any service could claim `/account/login` and get the customers' passwords. A new service with
/// public paths needs an entry here.
const RESERVED_PATHS: [(&str, &[&str]); 7] = [
    ("storefront", &["/"]),
    ("admin", &["/admin"]),
    ("catalogue", &["/products"]),
    ("catalogue-admin", &["/admin/products"]),
    (
        "accounts",
        &["/register", "/login", "/refresh", "/logout", "/profile"],
    ),
    ("orders", &["/orders", "/staff/orders"]),
    ("payments", &[grpc::SERVICE_PATH]),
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
    let secrets = args.secrets.as_deref();
    let secrets = secrets
        .context("--secrets is missing: specify a folder for the passwords of the services")?;
    write_passwords(secrets)?;

    let root = Credentials {
        name: "root".to_owned(),
        password: read_or_create_password(secrets, "root")?,
    };
    let store = Client::new(Config {
        credentials: Some(root),
        request_timeout: REQUEST_TIMEOUT,
        ..Config::new(&args.store)
    })
    .context("--store")?;

    let auth_status = retry("reach the store", || store.auth_status());
    let auth_status = tokio::time::timeout(STORE_STARTUP_TIMEOUT, auth_status).await;
    let is_auth_enabled = auth_status.context("the store did not answer")?.enabled;

    add_roles(&store).await?;
    reserve_paths(&store).await?;
    // Once there are staff, the goods are theirs: a product that they have removed must stay away.
    if accounts(&store).get("staff").await?.is_none() {
        add_goods(&store).await?;
        add_staff(&store, &read_or_create_password(secrets, "staff")?).await?;
    }
    if !is_auth_enabled {
        add_users(&store, secrets).await?;
        store.auth_enable().await?;
    }

    tracing::info!(
        "the shop is ready; staff log in as \"staff\" with the password in {}/staff",
        secrets.display()
    );
    Ok(())
}

/// Creates the passwords of all users, unless they exist.
pub(crate) fn write_passwords(secrets: &Path) -> anyhow::Result<()> {
    let services = SERVICE_PERMISSIONS.map(|(name, ..)| name);
    let mut names = services.into_iter().chain(["balancer", "root", "staff"]);
    names.try_for_each(|name| read_or_create_password(secrets, name).map(drop))
}

/// The password of a user, from its file. The first call creates it.
fn read_or_create_password(secrets: &Path, name: &str) -> anyhow::Result<String> {
    let mut file = secrets.join(name);
    if file.is_dir() {
        // In containers, this is a volume that only this service can read.
        file.push(name);
    }

    match read_password(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // A file that cannot be read is not replaced: it may have the only copy of a password.
        result => return result.with_context(|| format!("cannot read {}", file.display())),
    }

    let password = new_secret();
    // Services wait for the file, so it must appear complete. It must also survive a power failure,
    // because the store remembers the user: without the password, the service would be locked out.
    // `private::replace` writes atomically and durably, with access for the owner only.
    private::create_dir(secrets)
        .and_then(|()| private::replace(&file, password.as_bytes()))
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(password)
}

async fn add_roles(store: &Client) -> Result<(), Error> {
    let roles = SERVICE_PERMISSIONS.map(|(name, reads, writes)| {
        let reads = reads
            .iter()
            .map(|collection| (format!("shop/{collection}/"), Type::Read));
        let writes = writes
            .iter()
            .map(|collection| (format!("shop/{collection}/"), Type::Readwrite));
        // The keys with which the instances of a service tell balancers their addresses.
        let announcements = (format!("services/{name}/"), Type::Readwrite);
        add_role(store, name, reads.chain(writes).chain([announcements]))
    });
    try_join_all(roles).await?;
    add_role(store, "balancer", [("services/".to_owned(), Type::Read)]).await
}

async fn add_users(store: &Client, secrets: &Path) -> anyhow::Result<()> {
    let services = SERVICE_PERMISSIONS.map(|(name, ..)| name);
    for name in services.into_iter().chain(["balancer", "root"]) {
        add_user(store, name, read_or_create_password(secrets, name)?).await?;
    }
    Ok(())
}

/// Adds a role with permissions for the keys below each prefix, or completes an existing role.
async fn add_role(
    store: &Client,
    name: &str,
    permissions: impl IntoIterator<Item = (String, Type)>,
) -> Result<(), Error> {
    let role = AuthRoleAddRequest {
        name: name.to_owned(),
    };
    ignore_already_exists(store.role_add(role).await)?;

    let role = AuthRoleGetRequest {
        role: name.to_owned(),
    };
    let granted = store.role_get(role).await?.perm;
    for (prefix, kind) in permissions {
        let permission = Permission {
            perm_type: kind.into(),
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
        };
        if !granted.contains(&permission) {
            store.role_grant_permission(name, permission).await?;
        }
    }
    Ok(())
}

/// Adds a user with the role of the same name.
async fn add_user(store: &Client, name: &str, password: String) -> Result<(), Error> {
    let user = AuthUserAddRequest {
        name: name.to_owned(),
        password,
        ..AuthUserAddRequest::default()
    };
    ignore_already_exists(store.user_add(user).await)?;

    let grant = AuthUserGrantRoleRequest {
        user: name.to_owned(),
        role: name.to_owned(),
    };
    store.user_grant_role(grant).await.map(drop)
}

/// Treats an existing user or role as success: an earlier, interrupted run has added it.
fn ignore_already_exists<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(Error::Rejected { message, .. }) if message.contains("already exists") => Ok(()),
        result => result.map(drop),
    }
}

/// Writes the keys `services/NAME`, which tell the balancer who may serve each reserved path. Only
/// `root` can write these keys: the services' own permissions begin at `services/NAME/`.
async fn reserve_paths(store: &Client) -> Result<(), DocumentError> {
    let reservations = Documents::new(store, "services/");
    // Write all reservations in one transaction. Otherwise the storefront's path `/` would briefly
    // cover the paths of the other services too.
    let mut transaction = store.transaction();
    for (service, paths) in RESERVED_PATHS {
        let reservation = serde_json::json!({ "path": paths });
        transaction = transaction.change(reservations.put(service, &reservation)?);
    }
    transaction.commit().await?;
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_file_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("root");
        // This is "s3" and a line break in UTF-16, with a byte order mark.
        std::fs::write(&file, b"\xff\xfes\x003\0\r\0\n\0").unwrap();
        assert_eq!(read_or_create_password(dir.path(), "root").unwrap(), "s3");

        // A file that is not valid UTF-8 causes an error, and keeps its contents.
        std::fs::write(&file, b"canary\xe9").unwrap();
        let message = format!(
            "{:#}",
            read_or_create_password(dir.path(), "root").unwrap_err()
        );
        assert!(
            message.ends_with("/root: line 1 is not UTF-8: save the text as UTF-8"),
            "{message}"
        );
        assert_eq!(std::fs::read(&file).unwrap(), b"canary\xe9");
    }
}
