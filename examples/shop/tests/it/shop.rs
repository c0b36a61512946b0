//! A running shop, and its customers.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_client::{Config, Credentials};
use kv_process::child::{Program, Running, Signal};
use quorate_harness::{DEADLINE, Wait, eventually, eventually_within, programs};
use reqwest::{Client, Method, StatusCode};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Timeout for any event except the start and the end of the shop.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The offsets of the balancer's HTTP port and of the payment provider's port from the base port.
const HTTP_PORT_OFFSET: u16 = 1;
const PROVIDER_PORT_OFFSET: u16 = 5;

/// For requests without a login.
pub(crate) const ANONYMOUS: Option<&Customer> = None;

/// The number of sample products that the setup adds.
const SAMPLE_PRODUCTS: usize = 12;

/// The instances that `scripts/example shop` starts.
pub(crate) const SERVICE_INSTANCES: [&str; 13] = [
    "storefront-1",
    "storefront-2",
    "admin-1",
    "admin-2",
    "catalogue-1",
    "catalogue-2",
    "catalogue-admin",
    "accounts-1",
    "accounts-2",
    "orders-1",
    "orders-2",
    "payments-1",
    "payments-2",
];

/// Who ships the paid orders.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shipping {
    Automatic,
    ByStaff,
}

/// Waits until something is true.
pub(crate) async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    eventually_within(description, TIMEOUT, || async {
        if condition().await {
            Ok(())
        } else {
            Err("false".to_owned())
        }
    })
    .await;
}

/// A shop that was started by `scripts/example shop`. It ends with the test.
pub(crate) struct Shop {
    /// The URL of the balancer.
    pub(crate) url: String,
    /// The store listens here, and all other ports are offsets from it.
    base_port: u16,
    http: Client,
    /// The process of `scripts/example`.
    script: Running,
    // The last field, so that the directory is deleted after the script has been stopped.
    dir: TempDir,
}

impl Shop {
    /// Starts a shop that ships automatically, and waits until it has goods.
    pub(crate) async fn start() -> Shop {
        Shop::start_with(Shipping::Automatic, &[]).await
    }

    /// Like [`Shop::start`], with more flags for the script.
    pub(crate) async fn start_with(shipping: Shipping, flags: &[&str]) -> Shop {
        // The demo uses ports up to 61 above the first.
        let port = kv_process::ports::reserve(64).unwrap();
        Shop::start_in(tempfile::tempdir().unwrap(), port, shipping, flags).await
    }

    /// Like [`Shop::start_with`], with a data directory and its base port.
    pub(crate) async fn start_in(
        dir: TempDir,
        port: u16,
        shipping: Shipping,
        flags: &[&str],
    ) -> Shop {
        // Builds the `quorate` binary into the directory of the `shop` binary.
        let quorate = programs::build_sibling(Path::new(env!("CARGO_BIN_EXE_shop")), "quorate");
        let binaries = quorate.parent().unwrap();
        let arguments = [
            "shop",
            "--data-dir",
            dir.path().to_str().unwrap(),
            "--base-port",
            &port.to_string(),
        ];
        let program = Program {
            binary: Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/example"),
            arguments: arguments
                .iter()
                .chain(flags)
                .map(|word| (*word).to_owned())
                .collect(),
            environment: vec![
                (
                    "EXAMPLE_BINARIES".to_owned(),
                    binaries.display().to_string(),
                ),
                (
                    "MANUAL_SHIPPING".to_owned(),
                    (shipping == Shipping::ByStaff).to_string(),
                ),
            ],
            ..Program::default()
        };

        let log = File::create(dir.path().join("script.log")).unwrap();
        let shop = Shop {
            url: format!("http://127.0.0.1:{}", port + HTTP_PORT_OFFSET),
            base_port: port,
            http: Client::builder()
                .no_proxy()
                .timeout(TIMEOUT)
                .build()
                .unwrap(),
            script: program.start(log).unwrap(),
            dir,
        };

        // With `--monolith`, all services run in one process.
        let instances = if flags.contains(&"--monolith") {
            &["shop"][..]
        } else {
            &SERVICE_INSTANCES
        };
        eventually("the shop opens", || async {
            if shop.is_ready(instances).await {
                Ok(())
            } else {
                Err(shop.script_output())
            }
        })
        .await;
        shop
    }

    /// Whether these instances serve requests, and customers can log in and buy.
    async fn is_ready(&self, instances: &[&str]) -> bool {
        // The script reports readiness after only one instance of each service, so also wait until
        // each instance has logged that it has announced its address to the balancer.
        let is_announced = self.script_output().contains("Ready after")
            && instances
                .iter()
                .all(|name| self.process_log(name).contains("announced"));
        if !is_announced {
            return false;
        }

        let Ok((status, goods)) = self.get("/products", ANONYMOUS).await else {
            return false;
        };
        let has_goods = match (status, goods["products"].as_array()) {
            (200, Some(products)) => products.len() >= SAMPLE_PRODUCTS,
            (200, None) => return false,
            _ => false,
        };

        // `accounts` serves only once it has the signing key, so a 401 shows that logins work.
        let login = json!({"username": "nobody", "password": "x"});
        let Ok((status, _)) = self.post("/login", ANONYMOUS, login).await else {
            return false;
        };
        let can_log_in = status == 401;

        // Requests go to the two instances of `orders` in turn. Each of them rejects a wrong token
        // with 401 as soon as it has that key.
        for _ in 0..2 {
            let headers = [("authorization", "Bearer wrong")];
            let response = self
                .send(Method::GET, "/orders", &headers, Value::Null)
                .await;
            if !matches!(response, Ok((401, _))) {
                return false;
            }
        }
        has_goods && can_log_in
    }

    /// Stops the shop, and waits until all its processes have ended.
    pub(crate) async fn stop(mut self) {
        self.script.signal(Signal::TERM).unwrap();
        let exit_status = tokio::time::timeout(DEADLINE, self.script.wait()).await;
        assert!(exit_status.unwrap().unwrap().success());
    }

    /// Sends a request with a JSON body; returns the status and the JSON of the response.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> reqwest::Result<(u16, Value)> {
        let mut request = self.http.request(method, format!("{}{path}", self.url));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if !body.is_null() {
            request = request.json(&body);
        }

        let response = request.send().await?;
        let status = response.status();
        if status == StatusCode::NO_CONTENT {
            return Ok((status.as_u16(), Value::Null));
        }
        Ok((status.as_u16(), response.json().await?))
    }

    pub(crate) async fn get(
        &self,
        path: &str,
        customer: Option<&Customer>,
    ) -> reqwest::Result<(u16, Value)> {
        let token = customer.map(Customer::authorization_header);
        let headers: Vec<_> = token
            .iter()
            .map(|token| ("authorization", token.as_str()))
            .collect();
        self.send(Method::GET, path, &headers, Value::Null).await
    }

    pub(crate) async fn post(
        &self,
        path: &str,
        customer: Option<&Customer>,
        body: Value,
    ) -> reqwest::Result<(u16, Value)> {
        let token = customer.map(Customer::authorization_header);
        let headers: Vec<_> = token
            .iter()
            .map(|token| ("authorization", token.as_str()))
            .collect();
        self.send(Method::POST, path, &headers, body).await
    }

    /// The status and the text of a page, for a customer who is logged in.
    pub(crate) async fn get_page(&self, path: &str, customer: &Customer) -> (u16, String) {
        let request = self.http.get(format!("{}{path}", self.url));
        let response = request
            .header("cookie", customer.cookies())
            .send()
            .await
            .unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    /// Sends a form as a browser would, with this cookie for the cart, and follows redirects.
    pub(crate) async fn submit_form(
        &self,
        path: &str,
        customer: &Customer,
        cart: &str,
        form: &str,
    ) -> reqwest::Response {
        let request = self.http.post(format!("{}{path}", self.url));
        let request = request
            .header("cookie", format!("{}; cart={cart}", customer.cookies()))
            .header("content-type", "application/x-www-form-urlencoded");
        request.body(form.to_owned()).send().await.unwrap()
    }

    /// Buys a straw hat on the page of the cart. Returns the path and the text of the page that
    /// follows.
    pub(crate) async fn check_out_straw_hat(
        &self,
        customer: &Customer,
        order_id: &str,
    ) -> (String, String) {
        let cart = format!("{order_id}.straw-hat=1");
        let response = self
            .submit_form("/checkout", customer, &cart, "total_price=29.90")
            .await;
        (
            response.url().path().to_owned(),
            response.text().await.unwrap(),
        )
    }

    /// Orders one product through the API, and returns the ID of the order.
    pub(crate) async fn place_order(
        &self,
        customer: &Customer,
        product: &str,
        quantity: u32,
    ) -> String {
        let order = customer.order_body(&[(product, quantity)]);
        let (status, placed) = self.post("/orders", Some(customer), order).await.unwrap();
        assert_eq!(status, 201, "{placed}");
        placed["order_id"].as_str().unwrap().to_owned()
    }

    /// Returns the order once it has this status.
    pub(crate) async fn wait_for_status(
        &self,
        customer: &Customer,
        id: &str,
        status: &str,
    ) -> Value {
        let path = format!("/orders/{id}");
        self.poll_until(&path, Some(customer), |order| order["status"] == status)
            .await
    }

    /// Marks a customer's order as shipped, and returns the status of the response.
    pub(crate) async fn ship(&self, staff: &Customer, customer: &Customer, id: &str) -> u16 {
        let shipment = json!({"user_id": customer.id, "order_id": id});
        let response = self.post("/staff/orders/ship", Some(staff), shipment).await;
        response.unwrap().0
    }

    /// Runs the setup once more.
    pub(crate) async fn run_setup(&self) {
        let mut setup = tokio::process::Command::new(env!("CARGO_BIN_EXE_shop"));
        setup.args(["setup", &format!("--store=127.0.0.1:{}", self.base_port)]);
        setup.env("SECRETS", self.data_dir().join("secrets"));
        let output = setup.kill_on_drop(true).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// The data directory.
    pub(crate) fn data_dir(&self) -> &Path {
        self.dir.path()
    }

    /// What the process of this name has logged.
    pub(crate) fn process_log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(format!("cluster/logs/{name}.log"))).unwrap()
    }

    /// Whether a request has reached the payment provider, which has not read it yet.
    pub(crate) fn provider_has_unread_request(&self) -> bool {
        let port = format!(":{:04X}", self.base_port + PROVIDER_PORT_OFFSET);
        fs::read_to_string("/proc/net/tcp")
            .unwrap()
            .lines()
            .any(|socket| {
                let columns: Vec<&str> = socket.split_whitespace().collect();
                let (local_address, state, queue_sizes) = (columns[1], columns[3], columns[4]);
                let is_established = state == "01";
                // The sizes have the form `SEND:RECEIVE`.
                let has_unread_bytes = !queue_sizes.ends_with(":00000000");
                local_address.ends_with(&port) && is_established && has_unread_bytes
            })
    }

    /// What the script has printed.
    pub(crate) fn script_output(&self) -> String {
        fs::read_to_string(self.dir.path().join("script.log")).unwrap()
    }

    /// Registers a customer and logs in.
    pub(crate) async fn register_customer(&self, name: &str) -> Customer {
        let account = json!({"username": name, "password": "correct horse", "email": format!("{name}@example.com")});
        let (status, registered) = self.post("/register", ANONYMOUS, account).await.unwrap();
        assert_eq!(status, 201, "{registered}");
        self.log_in(name, "correct horse").await
    }

    /// Logs in.
    pub(crate) async fn log_in(&self, name: &str, password: &str) -> Customer {
        let login = json!({"username": name, "password": password});
        let (status, tokens) = self.post("/login", ANONYMOUS, login).await.unwrap();
        assert_eq!(status, 200, "{tokens}");
        Customer::from_tokens(&tokens)
    }

    /// The password of a user that the setup has created.
    pub(crate) fn password(&self, user: &str) -> String {
        fs::read_to_string(self.dir.path().join("secrets").join(user)).unwrap()
    }

    /// All charges, by order, as the payment provider has recorded them.
    pub(crate) async fn charges(&self) -> Value {
        let url = format!(
            "http://127.0.0.1:{}/charges",
            self.base_port + PROVIDER_PORT_OFFSET
        );
        self.http
            .get(url)
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap()
    }

    /// Waits until a request has a response that is as expected.
    pub(crate) async fn poll_until(
        &self,
        path: &str,
        customer: Option<&Customer>,
        expected: impl Fn(&Value) -> bool,
    ) -> Value {
        eventually_within(path, TIMEOUT, || async {
            match self.get(path, customer).await {
                Ok((200, value)) if expected(&value) => Ok(value),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    /// Sends a signal to the process of this name, such as `storefront-1` or `n2`.
    pub(crate) fn signal(&self, name: &str, signal: Signal) {
        let pid = self
            .pid(name)
            .unwrap_or_else(|| panic!("{name} does not run"));
        rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), signal)
            .unwrap();
    }

    /// The ID of the process of this name, or `None` if it is not running.
    pub(crate) fn pid(&self, name: &str) -> Option<i32> {
        let data_dir = self
            .dir
            .path()
            .join("cluster")
            .join(name)
            .display()
            .to_string();
        let store = format!("http://127.0.0.1:{}", self.base_port);

        let processes = fs::read_dir("/proc")
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut found = processes
            .filter(|path: &PathBuf| {
                let command = fs::read_to_string(path.join("cmdline")).unwrap_or_default();
                let words: Vec<&str> = command.split('\0').collect();
                // A node is identified by its directory, and a service by its name and store.
                let is_node = words.contains(&&*data_dir);
                let is_service = words.contains(&name) && words.contains(&&*store);
                is_node || is_service
            })
            .filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        found.next()
    }

    /// A client of the store, logged in as a user that the setup has created.
    pub(crate) fn store_client_as(&self, user: &str) -> kv_client::Client {
        let credentials = Credentials::new(user, Some(&self.password(user)));
        let config = Config {
            credentials: Some(credentials),
            ..Config::new([format!("127.0.0.1:{}", self.base_port)])
        };
        kv_client::Client::new(config).unwrap()
    }

    /// The name of the payments instance that leads, as soon as it is not `previous`.
    pub(crate) async fn payments_leader(&self, previous: &str) -> String {
        let wait = Wait::new("a leader of payments", TIMEOUT);
        let mut leaders = self
            .store_client_as("payments")
            .election("shop/payments-leader")
            .observe();
        loop {
            // On a busy machine, logging in can take longer than the timeout of a request.
            match leaders.next().await {
                Ok(leader) if leader.value != previous.as_bytes() => {
                    return String::from_utf8(leader.value.into()).unwrap();
                }
                Ok(_) => {}
                Err(error) => wait.pause(error.to_string()).await.unwrap(),
            }
        }
    }

    /// The name of the node that leads.
    pub(crate) async fn leader_node(&self) -> String {
        for node in 1..=3 {
            // The client port of node N is 10 × N above the base port.
            let url = format!("http://127.0.0.1:{}/metrics", self.base_port + 10 * node);
            let metrics = self
                .http
                .get(url)
                .send()
                .await
                .unwrap()
                .text()
                .await
                .unwrap();
            if metrics
                .lines()
                .any(|line| line == "etcd_server_is_leader 1")
            {
                return format!("n{node}");
            }
        }
        panic!("no node leads");
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        // If the test has failed, print the end of each log.
        if std::thread::panicking() {
            let logs = fs::read_dir(self.dir.path().join("cluster/logs"))
                .into_iter()
                .flatten();
            let script = self.dir.path().join("script.log");
            for log in logs.map(|entry| entry.unwrap().path()).chain([script]) {
                let text = fs::read_to_string(&log).unwrap_or_default();
                let last: Vec<&str> = text.lines().rev().take(8).collect();
                eprintln!(
                    "--- {} ---\n{}",
                    log.display(),
                    last.into_iter().rev().collect::<Vec<_>>().join("\n")
                );
            }
        }

        // Resume the processes that a test may have paused, so that they can shut down.
        for name in [
            "accounts-1",
            "accounts-2",
            "orders-1",
            "orders-2",
            "payments-1",
            "payments-2",
            "provider",
        ] {
            if self.pid(name).is_some() {
                self.signal(name, Signal::CONT);
            }
        }
    }
}

/// A user who is logged in. The default value is an anonymous visitor.
#[derive(Clone, Default)]
pub(crate) struct Customer {
    pub(crate) id: String,
    pub(crate) access_token: String,
    pub(crate) refresh_token: String,
}

impl Customer {
    /// The customer who got this answer to `POST /login`.
    pub(crate) fn from_tokens(tokens: &Value) -> Customer {
        let text = |field: &str| tokens[field].as_str().unwrap().to_owned();
        Customer {
            id: text("user_id"),
            access_token: text("access_token"),
            refresh_token: text("refresh_token"),
        }
    }

    fn authorization_header(&self) -> String {
        format!("Bearer {}", self.access_token)
    }

    fn cookies(&self) -> String {
        format!(
            "access={}; refresh={}",
            self.access_token, self.refresh_token
        )
    }

    /// The JSON of an order.
    pub(crate) fn order_body(&self, products: &[(&str, u32)]) -> Value {
        let lines: Vec<_> = products
            .iter()
            .map(|(id, quantity)| json!({"product_id": id, "quantity": quantity}))
            .collect();
        json!({"user_id": self.id, "products": lines})
    }
}
